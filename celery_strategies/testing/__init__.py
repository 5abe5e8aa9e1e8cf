"""Helpers for the tests of an app: run its jobs in the test's own process, on a temporary Redis.

Start with ``worker.py``. The pytest fixtures are in ``celery_strategies_plugins``. Producers and workers never import
this package.
"""

from celery_strategies.testing.jobs import Attempt
from celery_strategies.testing.worker import Worker

__all__ = ["Attempt", "Worker"]
