"""Promote scheduled and throttled jobs when their time comes."""

from __future__ import annotations

import math

from celery_strategies.sidecar.context import SidecarContext


class Promoter:
    """Call ``promote_scheduled`` for the worker's queues at the time that the previous call returned."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self.next_run = 0.0

    def run_soon(self) -> None:
        """Run at the next opportunity, because a job may have been scheduled for an earlier time."""
        self.next_run = 0.0

    def run_if_due(self, now: float) -> None:
        """Promote the jobs that are due, and plan the next run."""
        if now >= self.next_run:
            delay_ms = self._context.store.promote_scheduled(self._context.queue_names)
            self.next_run = math.inf if delay_ms is None else now + delay_ms / 1000
