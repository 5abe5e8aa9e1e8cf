"""Autoscaling by the backlog in Redis. Celery's autoscaler counts prefetched jobs, and slots do not prefetch."""

from __future__ import annotations

from typing import Any

from celery.worker.autoscale import Autoscaler

from celery_strategies.broker.connection import REDIS_ERRORS


class BacklogAutoscaler(Autoscaler):
    """Scale toward one slot for each running or waiting job."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        """Initialize Celery's autoscaler, and tell the pool the maximum for which to make room."""
        super().__init__(*args, **kwargs)
        self.pool.autoscale_max = self.max_concurrency  # Celery starts the pool after this.

    @classmethod
    def extending(cls, autoscaler_class: type) -> type:
        """Return a class for an app's ``worker_autoscaler``. The app's own methods take precedence."""
        if autoscaler_class is Autoscaler:
            return cls
        if not issubclass(autoscaler_class, Autoscaler):
            return autoscaler_class
        return type(
            autoscaler_class.__name__,
            (autoscaler_class, cls),
            {"__module__": autoscaler_class.__module__},
        )

    @property
    def qty(self) -> int:
        """The number of slots for which there is work, or the current number while Redis is unreachable."""
        try:
            return min(self.pool.count_wanted_slots(), self.pool.table.capacity)
        except REDIS_ERRORS:  # In a green worker, Celery exits on any error of the autoscaler.
            return self.pool.num_processes
