"""Wake an idle slot when a job may be available."""

from __future__ import annotations

import math
import random
import time

from celery_strategies.sidecar.context import SidecarContext

#: The bounds of the exponential backoff after a wakeup that found no job, in seconds.
MIN_BACKOFF, MAX_BACKOFF = 0.05, 1.0


class Waker:
    """Track the worker's queues with ``CLIENT TRACKING``, or poll them where Redis refuses that.

    The waker wakes one slot. A slot that finds a job wakes the next slot. A slot that finds none notifies the sidecar,
    which then resumes tracking.
    """

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._worker = context.table.worker
        self._can_track = False
        self._resume_at = 0.0
        self._backoff = 0.0
        #: Whether the last wakeup should have found a job.
        self._expects_job = False
        #: The values of the queues' wakeup counters from before the last fetch.
        self._counters: list[bytes | None] = []

    @property
    def next_run(self) -> float:
        """When to resume tracking. Never while tracking is active, or all slots are busy."""
        is_needed = not self._worker.tracking and self._context.table.has_idle_slot()
        return self._resume_at if is_needed and self._context.control_log.queues else math.inf

    def on_connect(self) -> None:
        """Enable tracking on a new connection, and wake a slot for jobs that arrived while disconnected."""
        self._can_track = self._context.connection.enable_tracking()
        self._counters = []
        self._wake_slot()

    def on_queues_changed(self) -> None:
        """Mark tracking as off, so that :meth:`run_if_due` tracks the new queues as soon as a slot is idle."""
        self._worker.tracking = False
        self._resume_at = 0.0
        self._counters = []

    def on_invalidation(self) -> None:
        """Wake a slot, because a tracked key has changed, and suspend tracking until a slot is idle again."""
        if any(self._counters):
            # Read before the slot fetches, so that any later increment is noticed.
            self._counters = self._context.connection.read_counters(self._get_counter_keys())
        self._wake_slot()

    def on_slot_idle(self) -> None:
        """Plan when to resume tracking, with a random backoff if the last wakeup found no job.

        Redis notifies every idle worker of a new message, but only one worker gets the job.
        """
        if self._expects_job and not self._worker.wakeup_found_job:
            self._backoff = min(max(2 * self._backoff, MIN_BACKOFF), MAX_BACKOFF)
        else:
            self._backoff = 0.0
        self._expects_job = False
        self._resume_at = time.monotonic() + self._backoff * random.random()

    def run_if_due(self, now: float) -> None:
        """Resume tracking the queues, and wake a slot if they changed while they were not tracked.

        Does nothing before ``next_run``. Where Redis refuses tracking, this is one poll, and plans the next.
        """
        if now < self.next_run:
            return
        context, previous = self._context, self._counters
        self._worker.tracking = True
        lists = context.store.keys.kombu_lists(context.control_log.queues)
        has_messages, self._counters = context.connection.track(lists, self._get_counter_keys())
        if has_messages or self._counters != previous:
            self._wake_slot()
        elif not self._can_track:
            self._worker.tracking = False
            self._resume_at = time.monotonic() + context.info.polling_interval
        # A changed counter may refer to a job that a slot has already fetched.
        self._expects_job = has_messages

    def _wake_slot(self) -> None:
        """Wake one idle slot, and suspend tracking until a slot is idle again."""
        self._worker.tracking = self._worker.wakeup_found_job = False
        self._expects_job = True
        self._resume_at = time.monotonic() + MAX_BACKOFF  # In case the woken slot dies.
        self._context.slot_wakeup.notify()

    def _get_counter_keys(self) -> list[str]:
        """Return the keys of the wakeup counters of the worker's queues."""
        return [self._context.store.keys.wakeup(queue) for queue in self._context.queue_names]
