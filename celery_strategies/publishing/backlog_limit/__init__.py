"""Enforce ``strategies_max_backlog``: refuse new work for a tenant that has too many jobs waiting in a queue.

Work that was accepted is never cut, so what happens at the limit depends on who publishes:

* Code outside a job, such as a view, is refused.
* A job's own calls pass, unless the job is a fan-out or can resume later.
* Celery's calls pass: retries, later steps, callbacks, errbacks, the bodies of chords, and replacements.

Start with ``counting.py``, which admits or refuses a message. ``runs.py`` tells which calls of a running job can be
refused, and ``canvases.py`` admits all jobs of a canvas or none.
"""
