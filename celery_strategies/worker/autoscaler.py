"""Autoscaling by the backlog in Redis. Celery's autoscaler counts prefetched jobs, and slots do not prefetch."""

from __future__ import annotations

from celery.worker.autoscale import Autoscaler


class BacklogAutoscaler(Autoscaler):
    """Scale toward one slot for each running or waiting job."""

    @property
    def qty(self) -> int:
        """The number of slots for which there is work."""
        return self.pool.get_demand()
