"""Run an app's jobs in a test's own process, on a temporary Redis. The fixtures are in ``celery_strategies_plugins``.

Producers and workers never import this package.
"""

from celery_strategies.testing.jobs import Attempt
from celery_strategies.testing.worker import Worker

__all__ = ["Attempt", "Worker"]
