"""Find, retry, move, cancel and delete jobs.

Start with ``search.py``, which finds the jobs of a selector. ``operation.py`` and ``cancel.py`` change them.
"""
