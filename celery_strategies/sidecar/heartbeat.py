"""Renew the worker's lease and its single active consumer locks."""

from __future__ import annotations

from dataclasses import replace

from celery_strategies.broker.models import LockState, StaleWorker
from celery_strategies.sidecar.context import SidecarContext

#: In seconds.
HEARTBEAT_INTERVAL = 0.5
#: Seconds of uninterrupted heartbeats before the sidecar recovers other workers. After an outage, all look stale.
GRACE_PERIOD = 5
#: A lease that never expires, in milliseconds.
UNLIMITED_MS = 1e12


class Heartbeat:
    """Send heartbeats, and report changes of the worker's lock state to the main process."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self.next_run = 0.0
        self._healthy_since = 0.0
        self._reported_stopping = False
        self._reported_locks: LockState | None = None

    def is_due(self, now: float) -> bool:
        """Return whether the interval has passed, or a shutdown has begun since the last heartbeat."""
        return (
            now >= self.next_run or self._context.table.worker.stopping != self._reported_stopping
        )

    def send(self, now: float) -> list[StaleWorker]:
        """Send a heartbeat, and return the workers whose jobs should be recovered."""
        context, table = self._context, self._context.table
        if now > self.next_run + 2 * HEARTBEAT_INTERVAL:
            self._healthy_since = now  # Whatever delayed this heartbeat may have delayed others.
        self.next_run = now + HEARTBEAT_INTERVAL
        healthy_for = now - self._healthy_since
        info = replace(
            context.config.info,
            queues=context.queue_names,
            slots=table.count_slots(),
            ready=table.is_ready(),
            stopping=table.worker.stopping,
        )
        self._reported_stopping = info.stopping
        reply = context.store.heartbeat(
            context.config.worker_id,
            info,
            stale_after_ms=info.stale_after * 1000
            if healthy_for > info.stale_after
            else UNLIMITED_MS,
            # A worker without a free slot lets its locks expire, so that another worker can take over.
            renew_locks=table.has_idle_slot(),
        )
        if reply.locks != self._reported_locks:
            self._reported_locks = reply.locks
            context.reports.send(reply.locks)
        return reply.stale_workers if healthy_for > GRACE_PERIOD else []
