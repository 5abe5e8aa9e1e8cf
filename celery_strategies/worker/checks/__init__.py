"""The registry of system checks, and the checks that a starting worker runs. The others are in ``admin/diagnosis``.

Start with ``registry.py``. ``step.py`` is the bootstep that logs the findings.
"""

from celery_strategies.worker.checks import app, order, server, setup
from celery_strategies.worker.checks.registry import Finding, register, remove_silenced, run

#: Importing these registers their checks. Python would skip a lazy import whose name is never used.
SUBJECTS = (app, order, server, setup)
