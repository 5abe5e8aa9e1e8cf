"""Wake an idle slot when a job may be available."""

from __future__ import annotations

import math
import random
import time

from celery_strategies.broker.models import HeartbeatReply
from celery_strategies.sidecar.context import SidecarContext

#: The bounds of the doubling cooldown after a wakeup that found no job, in seconds.
MIN_COOLDOWN, MAX_COOLDOWN = 0.05, 1.0
#: The longest cooldown under contention, in seconds for each other consumer.
COOLDOWN_PER_COMPETITOR = 0.02
#: The bounds of the time that a worker leaves others to fetch a new job under contention, in seconds.
MIN_DEFERRAL, MAX_DEFERRAL = 0.003, 0.008
#: A standby adds this many seconds, so that active workers look first. If it is active on some queues, it adds half.
STANDBY_DEFERRAL = 2 * MAX_DEFERRAL


class Waker:
    """Track the worker's queues with ``CLIENT TRACKING``, or poll them where Redis refuses that.

    The waker wakes one slot. A slot that finds a job wakes the next slot. A slot that finds none notifies the sidecar,
    which then checks the queues and resumes tracking. If the wakeup found no job, a random cooldown comes first.

    Redis notifies every worker of a new message, but only one gets the job. The others are under *contention* until
    they next run a job, and a standby always is. Such a worker defers to the others: after a notification it waits a
    moment, checks the queues, and cools down if the job is gone.

    During that cooldown, the shared flag ``tracking`` is false, and one of two rules keeps the worker quiet:

    - If its queues have equally many consumers, Redis goes on tracking them, but the sidecar sleeps through the
      notifications. Having received one, the worker cools down again.
    - Otherwise a queue may depend on this worker. The sidecar listens, but does not track a changed key again until
      the cooldown has ended.
    """

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._worker = context.table.worker
        self._can_track = False
        self._check_at = 0.0
        self._cooldown = 0.0
        self._max_contention_cooldown = 0.0
        #: Which of the two rules applies during a cooldown.
        self._sleeps_through_cooldown = False
        self._standby_deferral = 0.0
        #: Whether a slot was woken and has not yet become idle again, and whether it should find a job.
        self._awaits_slot = self._expects_job = False
        #: Whether a notification has arrived under contention since the last check.
        self._was_notified = False
        #: What the last check has read: whether Kombu's lists had messages, and the queues' wakeup counters.
        self._had_messages = False
        self._counters: list[bytes | None] = []

    @property
    def next_run(self) -> float:
        """When to check the queues. Never while tracking is active, or all slots are busy."""
        is_needed = not self._worker.tracking and self._context.table.has_idle_slot()
        return self._check_at if is_needed and self._context.control_log.queues else math.inf

    @property
    def is_listening(self) -> bool:
        """Whether a notification must end the sidecar's sleep."""
        return self._worker.tracking or not (self._has_contention and self._sleeps_through_cooldown)

    @property
    def _has_contention(self) -> bool:
        """Whether to defer to other workers. Not while a pause or a limit seems to hold messages back."""
        has_lost = self._cooldown > 0 and not self._worker.has_run_job
        return (has_lost or self._standby_deferral > 0) and not self._had_messages

    def on_connect(self) -> None:
        """Enable tracking on a new connection, and wake a slot for jobs that arrived while disconnected."""
        self._can_track = self._context.connection.enable_tracking()
        self._counters = []
        self._wake_slot(expects_job=False)

    def on_heartbeat(self, reply: HeartbeatReply) -> None:
        """Adapt the cooldown to the number of consumers, so that a few of them take over from each other quickly."""
        queues = set(self._context.queue_names)
        competitors = 0 if reply.locks.held.keys() >= queues else reply.competitors
        self._max_contention_cooldown = min(competitors * COOLDOWN_PER_COMPETITOR, MAX_COOLDOWN)
        # Unlike `competitors`, `peers` counts this worker. It is 1 for a standby, and with a single active consumer.
        self._sleeps_through_cooldown = reply.peers >= reply.competitors + 1
        standby = set(reply.locks.standby)
        share = 0.0 if not standby else 1.0 if standby >= queues else 0.5
        self._standby_deferral = share * STANDBY_DEFERRAL

    def on_queues_changed(self) -> None:
        """Mark tracking as off, so that :meth:`run_if_due` tracks the new queues as soon as a slot is idle."""
        self._worker.tracking = self._was_notified = False
        self._check_at = self._cooldown = 0.0
        self._counters = []

    def on_invalidation(self) -> None:
        """Suspend tracking, because a tracked key has changed. Wake a slot, or under contention defer that."""
        if self._has_contention:
            if self.is_listening and not self._was_notified:
                deferral = random.uniform(MIN_DEFERRAL, MAX_DEFERRAL) + self._standby_deferral
                self._check_at = time.monotonic() + deferral
            self._worker.tracking, self._was_notified = False, True
            return
        if any(self._counters):
            # Read before the slot fetches, so that any later increment is noticed.
            self._counters = self._context.connection.read_counters(self._get_counter_keys())
        self._wake_slot(expects_job=True)

    def on_slot_idle(self) -> None:
        """Plan the next check: after a cooldown if the last wakeup found no job where it expected one, else at once."""
        is_deferring = self._was_notified and self.is_listening
        if self._worker.has_run_job or (self._awaits_slot and not self._expects_job):
            self._check_at = self._cooldown = 0.0
            self._was_notified = False
        elif self._awaits_slot and not is_deferring:
            self._cool_down()
        self._awaits_slot = False

    def run_if_due(self, now: float) -> None:
        """Check the queues. Wake a slot if they may have a job, cool down if others took one, or else track them.

        Does nothing before ``next_run``. Where Redis refuses tracking, this is one poll, and plans the next.
        """
        if now < self.next_run:
            return
        context, previous, has_contention = self._context, self._counters, self._has_contention
        was_notified, self._was_notified = self._was_notified, False
        self._worker.tracking = not was_notified
        self._had_messages, self._counters = context.connection.check_queues(
            context.store.keys.kombu_lists(context.control_log.queues),
            self._get_counter_keys(),
            track=self._sleeps_through_cooldown or not was_notified,
        )
        if self._had_messages or self._counters != previous:
            # A changed counter may refer to a job that a slot has already fetched, which must not start a cooldown.
            self._wake_slot(expects_job=self._had_messages or has_contention)
        elif was_notified:
            self._cool_down()
        elif not self._can_track:
            self._worker.tracking = False
            self._check_at = time.monotonic() + context.info.polling_interval

    def _cool_down(self) -> None:
        """Double the cooldown up to its limit, and plan the next check after a random part of it."""
        limit = MAX_COOLDOWN if self._had_messages else self._max_contention_cooldown
        self._cooldown = min(max(2 * self._cooldown, MIN_COOLDOWN), limit)
        self._check_at = time.monotonic() + self._cooldown * random.random()

    def _wake_slot(self, *, expects_job: bool) -> None:
        """Wake one idle slot, and suspend tracking until a slot is idle again."""
        self._worker.tracking = self._was_notified = False
        # A second notification may come from the woken slot's own fetch, whose success must still count.
        if not self._awaits_slot:
            self._worker.has_run_job = False
        self._awaits_slot, self._expects_job = True, expects_job
        self._check_at = time.monotonic() + MAX_COOLDOWN  # In case the woken slot dies.
        self._context.slot_wakeup.notify()

    def _get_counter_keys(self) -> list[str]:
        """Return the keys of the wakeup counters of the worker's queues."""
        return [self._context.store.keys.wakeup(queue) for queue in self._context.queue_names]
