"""Move a deployment to this package and back: record a trial's jobs, roll a queue back, and remove our data.

Each of these has a module. Start with ``rollback.py``.
"""
