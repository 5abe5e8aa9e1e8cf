"""Look for work in the worker's queues that no wakeup announces."""

from __future__ import annotations

import math
import random

from celery_strategies.broker.models import PendingWork
from celery_strategies.sidecar.context import SidecarContext

#: The consumers of a queue poll it about once in this many seconds between them, and each at most with its heartbeat.
SHARED_INTERVAL = 0.1
#: The longest mean time between two polls of one worker, in seconds.
MAX_INTERVAL = 60


class Poller:
    """Check all of the worker's queues with a few commands."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._last_run = -math.inf
        #: Keeps workers that have started together from polling together.
        self._jitter = 1.0

    def is_due(self, now: float, peers: int) -> bool:
        """Return whether it is this worker's turn, given how many consumers each of its queues has at least."""
        return now >= self._last_run + self._jitter * min(peers * SHARED_INTERVAL, MAX_INTERVAL)

    def run(self, now: float, *, can_fetch: bool) -> PendingWork:
        """Poll, flag unreported failures, and wake a slot for work that may be waiting if one *can_fetch*."""
        context = self._context
        work = context.store.find_pending_work(context.control_log.queues, context.tenant_queues)
        self._last_run, self._jitter = now, random.uniform(0, 2)
        if work.has_unreported_failures:
            context.table.worker.has_unreported_failures = True
        # No key changes when a lock expires or a standby's backoff ends, so a slot must poll for such jobs.
        if can_fetch and (work.has_classified_jobs or work.has_unreported_failures):
            context.slot_wakeup.notify()
        return work
