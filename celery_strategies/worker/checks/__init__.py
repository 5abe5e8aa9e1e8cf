"""The registry of system checks, and the checks that a starting worker runs. The others are in ``admin/diagnosis``."""

from celery_strategies.worker.checks import app as app  # They register their checks.
from celery_strategies.worker.checks import order as order
from celery_strategies.worker.checks import server as server
from celery_strategies.worker.checks import setup as setup
from celery_strategies.worker.checks.registry import Finding as Finding
from celery_strategies.worker.checks.registry import register as register
from celery_strategies.worker.checks.registry import remove_silenced as remove_silenced
from celery_strategies.worker.checks.registry import run as run
