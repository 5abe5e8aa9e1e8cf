"""Autoscaling by the backlog in Redis. Celery's autoscaler counts prefetched jobs, and slots do not prefetch."""

from __future__ import annotations

from celery.worker.autoscale import Autoscaler

from celery_strategies.broker.connection import REDIS_ERRORS


class BacklogAutoscaler(Autoscaler):
    """Scale toward one slot for each running or waiting job."""

    @property
    def qty(self) -> int:
        """The number of slots for which there is work, or the current number while Redis is unreachable."""
        try:
            return self.pool.get_demand()
        except REDIS_ERRORS:  # In a green worker, Celery exits on any error of the autoscaler.
            return self.pool.num_processes
