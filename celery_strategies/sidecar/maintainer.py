"""Do the periodic work for the worker's queues, and warn about those that starve."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator

from celery_strategies.broker.models import STARVATION_REMEDY, STARVATION_SECONDS
from celery_strategies.sidecar.context import SidecarContext

logger = logging.getLogger(__name__)

#: In seconds.
MAINTENANCE_INTERVAL, WARNING_INTERVAL = 10, 600
#: A worker with many queues waits longer, but takes a checkpoint of each within 30 s.
SECONDS_PER_QUEUE, MAX_INTERVAL_FOR_QUEUES = 0.1, 28
#: Queues for each script call.
BATCH_SIZE = 25


class Maintainer:
    """Call ``maintain_queues`` for all of the worker's queues, one batch at a time."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._last_run = -math.inf
        self._next_warning: dict[str, float] = {}

    def is_due(self, now: float) -> bool:
        """Return whether the interval has passed."""
        for_queues = min(
            len(self._context.control_log.queues) * SECONDS_PER_QUEUE, MAX_INTERVAL_FOR_QUEUES
        )
        return now >= self._last_run + max(MAINTENANCE_INTERVAL, for_queues)

    def run(self) -> Iterator[None]:
        """Maintain each queue once, yielding between the calls."""
        pending = list(self._context.control_log.queues)
        if pending:  # A starting worker has none yet.
            self._last_run = time.monotonic()
        while pending:
            stalled_seconds = self._context.store.maintain_queues(pending[:BATCH_SIZE])
            del pending[: len(stalled_seconds)]
            for queue, seconds in stalled_seconds.items():
                if seconds >= STARVATION_SECONDS and self._context.info.strategy == "priority":
                    self._warn_if_starving(queue, seconds)
            yield

    def _warn_if_starving(self, queue: str, seconds: float) -> None:
        """Log a stalled queue if all of this worker's slots are busy, and some with queues of a better rank."""
        context, now = self._context, time.monotonic()
        names = context.queue_names
        if queue not in names or now < self._next_warning.get(queue, 0):
            return
        busy = {job.queue for job in context.store.get_reservations(context.worker_id)}
        preferred = [name for name in names[: names.index(queue)] if name in busy]
        if preferred and not context.table.has_idle_slot():
            self._next_warning[queue] = now + WARNING_INTERVAL
            logger.warning(
                "Queue %s is starving: no job has started for %d s, because the priority strategy serves %s first. %s",
                *(queue, seconds, ", ".join(preferred), STARVATION_REMEDY.format(queue=queue)),
            )
