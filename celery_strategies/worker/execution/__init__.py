"""One job's way through Celery: admission, request, outcome, and the current job.

Start with ``runner.py``, which hands a fetched job to Celery. ``admission.py`` has the gates that the job must pass,
and ``delivery.py`` runs it.
"""
