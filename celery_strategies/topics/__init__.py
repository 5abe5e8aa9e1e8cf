"""Topic-based publish/subscribe on top of Celery tasks.

A handler is an ordinary task with its own queue, so this package is independent of the worker.
"""

from celery_strategies.topics.bus import EventBus

__all__ = ("EventBus",)
