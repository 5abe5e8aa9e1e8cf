"""Wake an idle slot when a job may be available."""

from __future__ import annotations

import math
import random
import time
from enum import Enum, auto
from itertools import zip_longest

from celery_strategies.broker.models import HeartbeatReply
from celery_strategies.sidecar.context import SidecarContext

#: A follower's first cooldown, and how far it may double: for each consumer of a queue, and in all. In seconds.
FIRST_COOLDOWN, COOLDOWN_PER_CONSUMER, MAX_COOLDOWN = 0.05, 0.02, 1.0
#: The bounds of the time for which a follower leaves a new job to the leader, in seconds.
MIN_DEFERRAL, MAX_DEFERRAL = 0.003, 0.008
#: The seconds that a standby adds, or else a setback, so that others look first. A partial standby adds half.
STANDBY_DEFERRAL, SETBACK_DEFERRAL = 2 * MAX_DEFERRAL, MAX_DEFERRAL
#: Seconds until the next check if no key may change: the woken slot may die, or another worker's lock may expire.
RECHECK_DELAY = 0.5


class State(Enum):
    """What the waker waits for."""

    #: Redis, to report that a queue has changed.
    TRACKING = auto()
    #: A woken slot, to report that no job is left for the idle slots.
    FETCHING = auto()
    #: The time of the next check.
    WAITING = auto()


class Waker:
    """Track the worker's queues with ``CLIENT TRACKING``, or poll them where Redis refuses that.

    Redis reports a change to all idle workers, but only one gets the job. So only a *leader*, a worker that got a job
    after the previous report, wakes a slot at once. A *follower* defers for a moment, and wakes one only if the job is
    still there. It then ignores that key for a *cooldown*, which grows until the worker gets a job.
    After a *setback*, such as a failed job, a worker defers for longer. As the leader, it might fail every job.

    Redis reports a key only once. Each *check* therefore reads the queues and tracks them again, in one round trip.
    """

    def __init__(self, context: SidecarContext) -> None:
        self._context, self._worker = context, context.table.worker
        self._can_track = self._has_messages = False
        self._max_cooldown, self._standby_deferral = FIRST_COOLDOWN, 0.0
        self.reset()

    @property
    def next_run(self) -> float:
        """When to check the queues. Never while all slots are busy."""
        is_needed = self._context.table.has_idle_slot() and self._context.control_log.queues
        return self._check_at if is_needed else math.inf

    @property
    def _extra_deferral(self) -> float:
        return self._standby_deferral or (SETBACK_DEFERRAL if self._worker.has_had_setback else 0.0)

    @property
    def _is_leader(self) -> bool:
        return not self._extra_deferral and (self._cooldown == 0 or self._worker.has_fetched_job)

    def reset(self) -> None:
        """Start anew as a leader, with a check as soon as a slot is idle. For a new connection, or other queues."""
        self._cooldown = 0.0
        #: The keys that Redis has reported since the last check, and when the cooldown of each key ends.
        self._changed_keys: set[bytes] = set()
        self._cooldown_ends: dict[bytes, float] = {}
        self._counters: list[bytes | None] = []
        self._enter(State.WAITING, 0.0)

    def on_connect(self) -> None:
        """Enable tracking on a new connection."""
        self._can_track = self._context.connection.enable_tracking()
        self.reset()

    def on_heartbeat(self, reply: HeartbeatReply) -> None:
        """Adapt the cooldown to the number of consumers, so that a few of them take over from each other quickly."""
        queues, standby = set(self._context.queue_names), set(reply.locks.standby)
        consumers = 1 if reply.locks.held.keys() >= queues else reply.competitors + 1
        self._worker.has_competitors = consumers > 1
        self._max_cooldown = min(consumers * COOLDOWN_PER_CONSUMER, MAX_COOLDOWN)
        fraction = 0.0 if not standby else 1.0 if standby >= queues else 0.5
        self._standby_deferral = fraction * STANDBY_DEFERRAL

    def on_invalidation(self, keys: set[bytes]) -> None:
        """Wake a slot or plan a check, because tracked keys have changed. If a slot is fetching, wait for it first."""
        self._changed_keys |= keys
        if self.state is State.FETCHING:
            return
        if self._is_leader:
            self._wake_slot()
        else:
            self._defer_check()

    def on_slot_report(self) -> None:
        """A slot has found no further job. Go on tracking the queues, or check those whose keys have changed."""
        if self._changed_keys and self._is_leader:
            self._enter(State.WAITING, 0.0)
        elif self.state is State.FETCHING:
            if self._changed_keys:
                self._defer_check()
            else:
                self._await_change()

    def on_promotion(self) -> None:
        """Check the queues now if Redis does not report that a job has come due."""
        is_left_to_others = self._worker.has_had_setback and self._worker.has_competitors
        if not self._can_track and self.state is State.WAITING and not is_left_to_others:
            self._check_at = 0.0

    def run_if_due(self, now: float) -> None:
        """Check and track the queues, and wake a slot if they may have a job. Does nothing before ``next_run``."""
        if now < self.next_run:
            return
        was_leader = self._is_leader  # A wakeup for a timer brings no job, which ends the lead.
        self._update_cooldown(now)
        context, queues, previous = self._context, self._context.control_log.queues, self._counters
        self._has_messages, self._counters = context.connection.check_queues(
            context.store.keys.kombu_lists(queues),
            [context.store.keys.wakeup(queue.name) for queue in queues],
        )
        has_eligible = has_timers = False
        counters = zip_longest(queues, previous, self._counters)
        if changed := [queue for queue, old, new in counters if old != new or not previous]:
            has_eligible, has_timers = context.store.explain_wakeup(changed)
        # A follower that will soon promote anyway leaves a new timer to the leader.
        if has_timers and (was_leader or self._worker.promote_at > now + RECHECK_DELAY):
            self._worker.needs_promotion = True
        if self._has_messages or has_eligible:
            self._wake_slot()
        else:
            self._await_change()

    def _update_cooldown(self, now: float) -> None:
        """Become a leader after a job, or a follower after a change that has brought this worker none."""
        if self._worker.has_fetched_job:
            self._worker.has_fetched_job, self._cooldown, self._cooldown_ends = False, 0.0, {}
        elif self._changed_keys:
            self._cooldown = min(max(2 * self._cooldown, FIRST_COOLDOWN), self._max_cooldown)
            end = now + self._cooldown * random.random()  # Followers must not all look at once.
            self._cooldown_ends.update(dict.fromkeys(self._changed_keys, end))
        self._changed_keys = set()

    def _defer_check(self) -> None:
        """Plan a follower's check for when both the deferral and the cooldown of a changed key are over."""
        deferral = random.uniform(MIN_DEFERRAL, MAX_DEFERRAL) + self._extra_deferral
        end = min(self._cooldown_ends.get(key, 0) for key in self._changed_keys)
        planned = self._check_at if self.state is State.WAITING else math.inf
        self._enter(State.WAITING, min(planned, max(end, time.monotonic() + deferral)))

    def _await_change(self) -> None:
        """Wait for Redis or the next poll. Messages that may not start yet are checked again in any case."""
        now = time.monotonic()
        if self._can_track:
            self._enter(State.TRACKING, now + RECHECK_DELAY if self._has_messages else math.inf)
        else:
            self._enter(State.WAITING, now + self._context.info.polling_interval)

    def _wake_slot(self) -> None:
        self._enter(State.FETCHING, time.monotonic() + RECHECK_DELAY)
        self._context.slot_wakeup.notify()

    def _enter(self, state: State, check_at: float) -> None:
        self.state, self._check_at = state, check_at
        self._worker.tracking = state is State.TRACKING
