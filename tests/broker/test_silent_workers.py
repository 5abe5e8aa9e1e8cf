"""A worker whose lease has expired keeps its locks and permits while Redis still has its subscription."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

import pytest

from celery_strategies.broker.models import QueueOptions, TaskLimit, WorkerInfo, get_broadcast_queue
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.broker.presence import PresenceSubscription
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet, build_message
from tests.support.clock import Clock
from tests.support.redis_server import IS_KVROCKS
from tests.support.waiting import wait_until

LEASE, SHORT_LEASE, GRACE = 30, 10, 300
AWAY = WorkerInfo(
    "away",
    lease=LEASE,
    short_lease=SHORT_LEASE,
    lost_job_grace=GRACE,
    queues=("jobs",),
    may_be_silent=True,
    presence_channel="away:1",
)
PLAIN, SINGLE_ACTIVE = QueueOptions(), QueueOptions(single_active=True)


@pytest.fixture
def subscription(fleet: Fleet):
    connector = fleet.store.connection.connector
    with closing(PresenceSubscription(connector, AWAY.presence_channel, 5)) as subscription:
        if IS_KVROCKS and not fleet.store.run_script("is_subscribed", AWAY.presence_channel):
            pytest.skip("needs scripts that can count subscribers")
        yield subscription


def disconnect(fleet: Fleet, subscription: PresenceSubscription) -> None:
    subscription.close()
    wait_until(lambda: not fleet.client.pubsub_channels("away:*"), "Redis has seen the end")


def watch(fleet: Fleet, clock: Clock, seconds: int) -> dict[int, tuple[int, int]]:
    """Act as another worker's sidecar. Return the requeued and the failed jobs, by the second of their recovery."""
    recovered = {}
    for second in range(1, seconds + 1):
        clock.advance(1)
        for worker in fleet.heartbeat("worker").stale_workers:
            recovered[second] = fleet.store.unregister(worker, only_if_stale=True)
    return recovered


def start_jobs(fleet: Fleet, *, late: int = 0, early: int = 0, options: QueueOptions = PLAIN):
    fleet.declare(AWAY, options)
    fleet.publish(f"a*{late + early}")
    slots = [fleet.slot(worker="away") for _ in range(late + early)]
    assert all(slot.fetch() for slot in slots)
    assert all(fleet.store.ack_early(slot.held.tag) for slot in slots[late:])
    return slots


def test_a_silent_worker_keeps_its_jobs_for_the_grace_period_and_no_longer(
    fleet, clock, subscription
):
    start_jobs(fleet, late=1, early=1)
    assert watch(fleet, clock, LEASE + 2 * GRACE) == {LEASE + GRACE: (1, 1)}


def test_a_closed_connection_does_not_shorten_the_wait_of_a_job(fleet, clock, subscription):
    start_jobs(fleet, late=1, early=1)
    disconnect(fleet, subscription)
    assert watch(fleet, clock, LEASE + GRACE) == {LEASE: (0, 0), LEASE + GRACE: (1, 1)}


def test_the_grace_period_counts_once_if_the_connection_closes_halfway(fleet, clock, subscription):
    start_jobs(fleet, late=1, early=1)
    assert watch(fleet, clock, LEASE + 100) == {}
    disconnect(fleet, subscription)
    assert watch(fleet, clock, 2 * GRACE) == {1: (0, 0), GRACE - 100: (1, 1)}


def test_an_earlier_silence_does_not_shorten_the_grace_period(fleet, clock, subscription):
    start_jobs(fleet, early=1)
    assert watch(fleet, clock, LEASE + 100) == {}
    fleet.declare(AWAY, PLAIN)
    disconnect(fleet, subscription)
    assert watch(fleet, clock, LEASE + GRACE) == {LEASE: (0, 0), LEASE + GRACE: (0, 1)}


@pytest.mark.parametrize("waiting", ["queue", "standby"])
def test_a_silent_worker_that_others_wait_for_has_a_minute(fleet, clock, subscription, waiting):
    if waiting == "standby":
        fleet.heartbeat("worker", queues=("jobs",), consumer_priority=-1)
    start_jobs(fleet, late=1, options=SINGLE_ACTIVE if waiting == "queue" else PLAIN)
    expected = {60: (1, 0)} if waiting == "queue" else {60: (0, 0), LEASE + GRACE: (1, 0)}
    assert watch(fleet, clock, 2 * GRACE) == expected


def test_a_worker_without_a_job_is_removed_with_its_lease(fleet, clock, subscription):
    fleet.declare(AWAY, PLAIN)
    assert watch(fleet, clock, LEASE + 1) == {LEASE: (0, 0)}


@pytest.mark.parametrize("is_scheduled", [False, True])
def test_a_silent_worker_keeps_its_copies_of_broadcast_jobs(
    fleet, clock, subscription, is_scheduled
):
    fleet.declare(AWAY, PLAIN)
    fleet.store.enqueue_broadcast("away", build_message("copy"))
    if is_scheduled:
        slot = fleet.slot(get_broadcast_queue("away").name, worker="away")
        assert slot.fetch() == "copy"
        slot.schedule(3_600_000)
    assert list(watch(fleet, clock, LEASE + GRACE + 1)) == [LEASE + GRACE]


def test_an_earlier_subscription_does_not_speak_for_a_worker(fleet, clock, subscription):
    start_jobs(fleet, late=1)
    fleet.declare(replace(AWAY, presence_channel="away:2"), PLAIN)
    assert watch(fleet, clock, LEASE + 1) == {LEASE: (0, 0)}


def test_an_operator_can_recover_a_silent_worker(fleet, clock, subscription):
    start_jobs(fleet, late=1, early=1)
    assert watch(fleet, clock, LEASE + 100) == {}
    assert fleet.store.unregister("away") == (1, 1)


@pytest.mark.parametrize(
    "options",
    [SINGLE_ACTIVE, QueueOptions(queue_limit=LimitRule(1)), FAIR],
    ids=["single active consumer", "queue limit", "task limit"],
)
def test_a_silent_worker_keeps_its_locks_and_permits(fleet, clock, subscription, options):
    limit = TaskLimit("crm", LimitRule(1 if options is FAIR else 9))
    lease_id = fleet.declare(AWAY, options).lease_id
    fleet.publish("a*2")
    away, other = fleet.slot(worker="away"), fleet.slot()
    assert away.start(limit) == "a1"
    assert watch(fleet, clock, 59) == {}
    fleet.store.reconcile_running()
    assert other.start(limit) is None
    assert fleet.declare(AWAY, options).lease_id == lease_id
    away.ack()
    assert other.start(limit) == "a2"


def test_one_heartbeat_reports_a_silent_worker(fleet, clock, subscription):
    start_jobs(fleet, late=1)
    reports = []
    for _ in range(LEASE + 10):
        clock.advance(1)
        reports += fleet.heartbeat("worker").silent_workers.items()
    assert reports == [("away", GRACE)]


def test_a_silent_worker_is_listed_with_its_deadline(fleet, clock, subscription):
    [slot] = start_jobs(fleet, early=1)
    began = slot.held.tag.fetched_at_us // 1000 / 1000
    watch(fleet, clock, LEASE + 100)
    now = began + LEASE + 100

    def read():
        return next(each for each in get_workers(fleet.store, now) if each.id == "away")

    [job] = read().running_jobs
    assert (read().status, read().silent_until) == ("silent", pytest.approx(now + 200, abs=0.01))
    assert read().get_time_until_recovery(job, now) == pytest.approx(200, abs=0.01)
    disconnect(fleet, subscription)
    assert (read().status, read().silent_until) == ("dead", None)
    assert read().get_time_until_recovery(job, now) == pytest.approx(200, abs=0.01)
