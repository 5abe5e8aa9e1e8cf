"""The waker's decisions, step by step, with a real tracking connection and a slot that the test plays."""

from __future__ import annotations

import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from kombu import Connection

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import TrackingConnection
from celery_strategies.broker.models import LockState, QueueSpec
from celery_strategies.sidecar import waker as module
from celery_strategies.sidecar.waker import MAX_COOLDOWN, MAX_DEFERRAL, RECHECK_DELAY, State, Waker


class IdleWorker:
    """A worker of the queues ``shared`` and ``own``, which has just begun to track them. The time is always 0."""

    def __init__(self, redis, competitors, locks):
        self.client = redis.client
        self.state = SimpleNamespace(
            tracking=False,
            has_fetched_job=False,
            has_had_setback=False,
            needs_promotion=False,
            promote_at=math.inf,
        )
        self.store = Broker([Connection(redis.url)]).open_store(TrackingConnection)
        self.notify = Mock()
        context = SimpleNamespace(
            table=SimpleNamespace(worker=self.state, has_idle_slot=lambda: True),
            store=self.store,
            connection=self.store.connection,
            control_log=SimpleNamespace(queues=[QueueSpec("shared"), QueueSpec("own")]),
            queue_names=("shared", "own"),
            info=SimpleNamespace(polling_interval=1),
            slot_wakeup=SimpleNamespace(notify=self.notify),
        )
        self.waker = Waker(context)
        self.waker.on_connect()
        self.waker.on_heartbeat(SimpleNamespace(competitors=competitors, locks=locks))
        self.check()
        assert self.state.tracking
        self.notify.assert_not_called()

    def check(self):
        assert self.waker.next_run < math.inf
        next_run, self.waker._check_at = self.waker.next_run, 0
        self.waker.run_if_due(0)
        return next_run

    def listen(self):
        """Pass the notifications of Redis to the waker, and return whether there were any."""
        self.store.connection.execute("PING")  # Any notification precedes the reply.
        if keys := self.store.connection.wait_for_invalidation(0):
            self.waker.on_invalidation(keys)
        return bool(keys)

    def publish(self, queue="shared", *, is_taken=False):
        """Push a job, which another worker may take at once. Return whether Redis notifies this worker."""
        self.client.lpush(queue, "job")
        if is_taken:
            self.client.rpop(queue)
        return self.listen()

    def fetch(self, queue="shared"):
        """Let the woken slot fetch, and report that no job is left."""
        self.notify.assert_called_once()
        self.notify.reset_mock()
        self.state.has_fetched_job |= bool(self.client.rpop(queue))
        self.listen()
        self.waker.on_slot_report()

    def lose_race(self):
        assert self.publish(is_taken=True)
        self.fetch()
        assert self.check() == 0


@pytest.fixture
def start(redis, monkeypatch):
    # Every cooldown is as long as it may be.
    monkeypatch.setattr(module.random, "random", lambda: 1.0)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 0.0))
    workers = []

    def start(competitors=99, locks=None):
        workers.append(IdleWorker(redis, competitors, locks or LockState({}, ())))
        return workers[-1]

    yield start
    for worker in workers:
        worker.store.close()


def test_a_leader_wakes_one_slot_for_each_job_and_then_tracks_again(start):
    worker = start()
    for _ in range(3):
        assert worker.publish()
        assert (worker.waker.state, worker.state.tracking) == (State.FETCHING, False)
        worker.fetch()
        assert worker.check() == 0
        assert (worker.waker.state, worker.waker.next_run) == (State.TRACKING, math.inf)


@pytest.mark.parametrize(
    ("consumers", "expected"),
    [
        (2, [0.04] * 6),
        (5, [0.05] + [0.1] * 5),
        (100, [0.05, 0.1, 0.2, 0.4, 0.8, MAX_COOLDOWN, MAX_COOLDOWN]),
    ],
)
def test_the_cooldown_grows_without_a_fetch_while_others_take_the_jobs(start, consumers, expected):
    worker = start(consumers - 1)
    worker.lose_race()
    delays = []
    for _ in expected:
        assert worker.publish(is_taken=True)
        assert not worker.publish(is_taken=True)
        delays.append(worker.check())
    assert delays == pytest.approx(expected)
    worker.notify.assert_not_called()


def test_a_job_that_no_other_worker_takes_makes_a_follower_the_leader(start):
    worker = start()
    worker.lose_race()
    worker.publish()
    worker.notify.assert_not_called()
    worker.check()
    worker.fetch()  # The notification of the slot's own fetch wakes no other slot.
    assert worker.check() == 0
    worker.publish()
    worker.notify.assert_called_once()


def test_a_job_that_a_busy_slot_has_taken_before_the_woken_one_is_no_lost_race(start):
    worker = start()
    worker.state.has_fetched_job = True
    worker.lose_race()
    worker.publish()
    worker.notify.assert_called_once()


def test_a_queue_does_not_wait_for_the_cooldown_of_another(start):
    worker = start()
    worker.lose_race()
    worker.publish(is_taken=True)
    assert worker.waker.next_run > MAX_DEFERRAL
    assert worker.publish("own")
    assert worker.check() <= MAX_DEFERRAL
    worker.notify.assert_called_once()


def test_messages_that_may_not_start_are_checked_rarely_and_do_not_delay_another_queue(start):
    worker = start()
    worker.publish()
    worker.fetch("nothing")  # As if the queue were paused.
    worker.check()
    for _ in range(3):
        worker.fetch("nothing")
        assert worker.waker.state is State.TRACKING
        assert worker.check() == RECHECK_DELAY
    worker.publish()  # While the slot is fetching.
    worker.fetch("nothing")
    assert worker.waker.next_run > MAX_DEFERRAL
    worker.publish("own")
    assert worker.check() <= MAX_DEFERRAL
    worker.notify.assert_called_once()


def test_another_slot_is_woken_if_the_first_never_reports(start):
    worker = start()
    worker.publish()
    assert worker.check() == RECHECK_DELAY
    assert worker.notify.call_count == 2


@pytest.mark.parametrize("left", [None, "eligible", "blocked", "scheduled"])
def test_a_changed_counter_makes_a_follower_act_only_on_what_is_left(start, left):
    worker = start()
    worker.lose_race()
    keys = worker.store.keys
    if left:
        key = keys.scheduled("own") if left == "scheduled" else keys.subqueues("own", 0)
        worker.client.zadd(key, {"job": math.inf if left == "blocked" else 1})
    worker.client.incr(keys.wakeup("own"))
    assert worker.listen()
    worker.check()
    assert worker.notify.called == (left == "eligible")
    assert worker.state.needs_promotion == (left == "scheduled")


@pytest.mark.parametrize("is_leader", [False, True])
def test_a_follower_that_will_soon_promote_anyway_leaves_a_new_timer_to_the_leader(
    start, is_leader
):
    worker = start()
    worker.lose_race()
    worker.state.promote_at, worker.state.has_fetched_job = RECHECK_DELAY, is_leader
    worker.client.zadd(worker.store.keys.timers("own"), {"limit": 1})
    worker.client.incr(worker.store.keys.wakeup("own"))
    assert worker.listen()
    worker.check()
    assert worker.state.needs_promotion == is_leader


def test_the_queues_are_tracked_again_after_a_flush(start):
    worker = start()
    worker.client.flushall()
    assert worker.listen()
    worker.fetch()
    worker.check()
    assert worker.publish()


@pytest.mark.parametrize(
    ("held", "cooldown"), [({"shared": 1, "own": 1}, 0.02), ({"own": 1}, 0.05)]
)
def test_a_worker_that_holds_the_locks_of_all_its_queues_has_no_competitors(start, held, cooldown):
    worker = start(locks=LockState(held, ()))
    worker.lose_race()
    worker.publish()
    assert worker.check() == cooldown


@pytest.mark.parametrize("queues", [("shared",), ("own", "shared")])
def test_a_standby_defers_for_longer_than_any_active_worker_even_after_it_has_run_a_job(
    start, queues
):
    worker = start(locks=LockState({}, queues))
    worker.state.has_fetched_job = True
    worker.waker.on_slot_report()
    worker.publish()
    worker.notify.assert_not_called()
    assert len(queues) < worker.check() / MAX_DEFERRAL <= len(queues) + 1
    worker.notify.assert_called_once()


def test_a_worker_defers_for_longer_than_a_follower_until_its_setback_is_over(start):
    worker = start()
    worker.state.has_had_setback = True
    for _ in range(2):
        worker.publish()
        worker.notify.assert_not_called()
        assert 1 < worker.check() / MAX_DEFERRAL <= 2
        worker.fetch()
        worker.check()
    worker.state.has_fetched_job, worker.state.has_had_setback = True, False
    worker.publish()
    worker.notify.assert_called_once()


@pytest.mark.parametrize("competitors", [0, 1])
@pytest.mark.parametrize("has_had_setback", [False, True])
def test_without_tracking_a_worker_leaves_a_job_that_it_promotes_to_others_only_after_a_setback(
    start, has_had_setback, competitors
):
    worker = start(competitors=competitors)
    worker.client.execute_command("ACL SETUSER default -client")
    worker.waker.on_connect()
    worker.client.execute_command("ACL SETUSER default +client")
    worker.check()
    worker.state.has_had_setback = has_had_setback
    worker.waker.on_promotion()
    assert worker.waker.next_run == (1 if has_had_setback and competitors else 0)
