"""The waker's decisions, step by step, with a real tracking connection and a slot that the test plays."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from kombu import Connection

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import TrackingConnection
from celery_strategies.broker.models import LockState, QueueSpec
from celery_strategies.sidecar import waker as module
from celery_strategies.sidecar.waker import MAX_COOLDOWN, MAX_DEFERRAL, Waker


class IdleWorker:
    """A worker of the queues ``shared`` and ``own``, which has just begun to track them."""

    def __init__(self, redis, peers, competitors, locks):
        self.client = redis.client
        self.state = SimpleNamespace(tracking=False, has_run_job=False)
        self.store = Broker([Connection(redis.url)]).open_store(TrackingConnection)
        self.notify = Mock()
        context = SimpleNamespace(
            table=SimpleNamespace(worker=self.state, has_idle_slot=lambda: True),
            store=self.store,
            connection=self.store.connection,
            control_log=SimpleNamespace(queues=[QueueSpec("shared"), QueueSpec("own")]),
            queue_names=("shared", "own"),
            slot_wakeup=SimpleNamespace(notify=self.notify),
        )
        self.waker = Waker(context)
        self.waker.on_connect()
        self.waker.on_heartbeat(SimpleNamespace(peers=peers, competitors=competitors, locks=locks))
        for _ in range(2):  # The first check wakes a slot, because it has no counters to compare.
            self.waker.on_slot_idle()
            self.check()
        assert self.state.tracking
        self.notify.reset_mock()

    def check(self):
        self.waker.run_if_due(self.waker.next_run)

    def publish(self, queue="shared", *, is_taken=False):
        """Push a job, which another worker may take at once. Return whether Redis notifies this worker."""
        self.client.lpush(queue, "job")
        if is_taken:
            self.client.rpop(queue)
        self.store.connection.execute("PING")  # Any notification precedes the reply.
        if is_notified := self.store.connection.wait_for_invalidation(0):
            self.waker.on_invalidation()
        return is_notified

    def lose_race(self):
        assert self.publish(is_taken=True)
        self.notify.assert_called_once()
        self.notify.reset_mock()
        self.waker.on_slot_idle()


@pytest.fixture
def start(redis, monkeypatch):
    # Every cooldown is as long as it may be.
    monkeypatch.setattr(module.random, "random", lambda: 1.0)
    monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: 0.0))
    workers = []

    def start(peers=100, competitors=99, locks=None):
        workers.append(IdleWorker(redis, peers, competitors, locks or LockState({}, ())))
        return workers[-1]

    yield start
    for worker in workers:
        worker.store.close()


@pytest.mark.parametrize(
    ("consumers", "expected"),
    [(2, [0.02] * 6), (6, [0.1] * 6), (100, [0.1, 0.2, 0.4, 0.8, MAX_COOLDOWN, MAX_COOLDOWN])],
)
def test_the_cooldown_grows_without_a_fetch_while_others_take_the_jobs(start, consumers, expected):
    worker = start(consumers, consumers - 1)
    worker.lose_race()
    worker.check()
    delays = []
    for _ in expected:
        assert worker.publish(is_taken=True)
        worker.check()
        assert not worker.waker.is_listening
        delays.append(worker.waker.next_run)
    assert delays == pytest.approx(expected)
    worker.notify.assert_not_called()


def test_a_job_that_no_other_worker_takes_ends_the_contention(start):
    worker = start()
    worker.lose_race()
    worker.check()
    worker.publish()
    worker.notify.assert_not_called()
    assert worker.waker.next_run <= MAX_DEFERRAL
    worker.check()
    worker.notify.assert_called_once()

    worker.client.rpop("shared")
    worker.state.has_run_job = True
    worker.waker.on_slot_idle()
    worker.check()
    worker.publish()
    assert worker.notify.call_count == 2


def test_a_queue_with_fewer_consumers_does_not_wait_for_the_cooldown_of_a_busy_one(start):
    worker = start(peers=1)
    worker.lose_race()
    worker.check()
    worker.publish(is_taken=True)
    worker.check()
    assert worker.waker.next_run > MAX_DEFERRAL
    assert worker.waker.is_listening
    assert not worker.publish(is_taken=True)
    assert worker.publish("own")
    assert worker.waker.next_run <= MAX_DEFERRAL
    worker.check()
    worker.notify.assert_called_once()


def test_messages_that_may_not_start_do_not_delay_those_of_another_queue(start):
    worker = start()
    worker.publish()  # As if the queue were paused, the slot finds nothing.
    for _ in range(8):
        worker.waker.on_slot_idle()
        worker.check()
    worker.waker.on_slot_idle()
    assert worker.waker.next_run == MAX_COOLDOWN
    assert worker.waker.is_listening
    worker.notify.reset_mock()
    worker.publish("own")
    worker.notify.assert_called_once()


def test_the_notification_of_a_woken_slots_own_fetch_starts_no_cooldown(start):
    worker = start()
    worker.lose_race()
    worker.client.lpush("shared", "job")
    worker.check()
    worker.state.has_run_job = True
    assert worker.publish(is_taken=True)
    worker.waker.on_slot_idle()
    assert worker.waker.next_run == 0


def test_a_worker_that_has_run_a_job_since_its_cooldown_defers_to_no_other(start):
    worker = start()
    worker.lose_race()
    worker.check()
    worker.state.has_run_job = True
    worker.publish()
    worker.notify.assert_called_once()


@pytest.mark.parametrize(("held", "wakeups"), [({"shared": 1, "own": 1}, 1), ({"own": 1}, 0)])
def test_a_worker_that_holds_the_locks_of_all_its_queues_defers_to_no_other(start, held, wakeups):
    worker = start(peers=1, locks=LockState(held, ()))
    worker.lose_race()
    worker.check()
    worker.publish()
    assert worker.notify.call_count == wakeups


@pytest.mark.parametrize("queues", [("shared",), ("own", "shared")])
def test_a_standby_defers_for_longer_than_any_active_worker_even_after_it_has_run_a_job(
    start, queues
):
    worker = start(peers=1, locks=LockState({}, queues))
    worker.state.has_run_job = True
    worker.waker.on_slot_idle()
    worker.publish()
    worker.notify.assert_not_called()
    assert len(queues) < worker.waker.next_run / MAX_DEFERRAL <= len(queues) + 1
    worker.check()
    worker.notify.assert_called_once()


def test_a_sidecar_that_does_not_listen_sleeps_through_a_notification_and_then_reports_it(start):
    worker = start()
    worker.client.lpush("shared", "job")
    worker.store.connection.execute("PING")  # The notification precedes the reply.
    started_at = time.monotonic()
    assert worker.store.connection.wait_for_invalidation(0.1, listen=False)
    assert time.monotonic() - started_at >= 0.09
