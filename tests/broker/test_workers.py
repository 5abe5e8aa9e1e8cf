"""Leases, recovery, single active consumer locks and consumer priority."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import JobStage, QueueOptions, QueueSpec, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
def test_a_dead_workers_messages_are_next_in_their_order(
    fleet: Fleet, clock, tenants: bool
) -> None:
    if tenants:
        fleet.store.set_queue_options("jobs", replace(FAIR, tenant_default_limit=LimitRule(4)))
    fleet.publish("a*8")
    fleet.heartbeat("dead", lease=0.02)
    slots = [fleet.slot(worker="dead") for _ in range(4)]
    assert [slots[number].fetch() for number in (3, 1, 2, 0)] == ["a1", "a2", "a3", "a4"]
    clock.advance_until(lambda: "dead" in fleet.heartbeat("worker").stale_workers)
    fleet.heartbeat("dead")
    assert fleet.store.unregister("dead", only_if_stale=True) is None
    fleet.heartbeat("dead", lease=0.02)
    clock.advance_until(lambda: "dead" in fleet.heartbeat("worker").stale_workers)
    assert fleet.store.unregister("dead", only_if_stale=True) == (4, 0)
    assert fleet.store.unregister("dead", only_if_stale=True) is None
    assert fleet.drain() == "a1 a2 a3 a4 a5 a6 a7 a8"


def test_a_worker_with_many_slots_is_unregistered_in_batches_that_keep_the_order(
    fleet: Fleet,
) -> None:
    fleet.publish("a*250")
    fleet.heartbeat("large")
    slots = [fleet.slot(worker="large") for _ in range(250)]
    names = [slot.fetch() for slot in slots]
    assert fleet.store.unregister("large") == (250, 0)
    assert fleet.drain().split() == names


def test_a_worker_is_stale_only_after_its_own_lease(fleet: Fleet, clock) -> None:
    fleet.heartbeat("long lease", lease=60)
    fleet.heartbeat("short lease", lease=2)
    stale = clock.advance_until(lambda: fleet.heartbeat("worker", lease=1).stale_workers)
    assert list(stale) == ["short lease"]


@pytest.mark.parametrize(
    ("stopping", "max_deliveries", "stage", "expected"),
    [
        (False, 1, None, (0, 1)),
        (False, 2, None, (1, 0)),
        (True, 1, None, (1, 0)),
        (False, None, None, (1, 0)),
        (False, 1, {}, (1, 0)),
        (False, 1, JobStage.FINISHED, (0, 0)),
        (False, 1, JobStage.STARTED, (0, 1)),
    ],
    ids=[
        "last crash",
        "first crash",
        "killed while stopping",
        "shutdown",
        "not started",
        "finished",
        "started",
    ],
)
def test_a_crash_counts_against_started_jobs(
    fleet: Fleet, stopping: bool, max_deliveries: int, stage: object, expected: tuple[int, int]
) -> None:
    fleet.publish("a*1")
    fleet.heartbeat("w", stopping=stopping)
    slot = fleet.slot(worker="w")
    slot.fetch()
    assert slot.held
    known = {slot.held.tag: stage} if isinstance(stage, JobStage) else stage
    assert fleet.store.unregister("w", max_deliveries=max_deliveries, stages=known) == expected
    assert fleet.drain() == ("a1" if expected[0] else "")


@pytest.mark.parametrize(("started", "left"), [(True, ""), (False, "a1")])
def test_a_message_acknowledged_early_comes_back_only_if_it_had_not_started(
    fleet: Fleet, started: bool, left: str
) -> None:
    fleet.publish("a*1")
    fleet.heartbeat("w")
    held = fleet.store.fetch("w", 1, [QueueSpec("jobs")])
    assert fleet.store.ack_early(held.tag)
    stages = {held.tag: JobStage.STARTED if started else JobStage.NOT_STARTED}
    fleet.store.unregister("w", max_deliveries=5, stages=stages)
    assert fleet.drain() == left
    assert len(fleet.read_failed()) == started


def test_a_dead_workers_limits_are_released(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_limits={"a": LimitRule(1)}))
    crm = TaskLimit("crm", LimitRule(1))
    fleet.publish("a*3")
    fleet.heartbeat("w")
    dying, waiting = fleet.slot(worker="w"), fleet.slot()
    assert [dying.start(crm), waiting.start(crm)] == ["a1", None]
    fleet.store.unregister("w", max_deliveries=5)
    assert [waiting.start(crm) for _ in range(4)] == ["a1", "a2", "a3", None]


def test_a_queue_with_one_consumer_runs_one_job_at_a_time_in_order(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*5")
    fleet.heartbeat("v")
    leader, beside, other = fleet.slot(), fleet.slot(), fleet.slot(worker="v")
    assert [leader.fetch(), beside.fetch(), other.fetch()] == ["a1", None, None]
    assert leader.held
    first = leader.held.fencing_token
    assert [leader.fetch(), other.fetch()] == ["a2", None]
    assert leader.held.fencing_token == first
    fleet.store.unregister("worker")
    assert other.fetch() == "a2"
    assert other.held
    assert first
    assert other.held.fencing_token
    assert other.held.fencing_token > first


def test_a_lock_expires_unless_it_is_renewed(fleet: Fleet, clock) -> None:
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*3")
    fleet.heartbeat("v")
    leader, other = fleet.slot(), fleet.slot(worker="v")
    leader.fetch()
    leader.ack()
    assert other.fetch() is None
    clock.advance(1.5)
    fleet.heartbeat("worker", renew_locks=True, queues=["jobs"])
    clock.advance(1.9)
    assert other.fetch() is None, "a lock lasts for two seconds from its renewal"
    fleet.heartbeat("worker", queues=["jobs"])  # This heartbeat renews only the lease.
    clock.advance(0.2)
    assert other.fetch() == "a2"


def test_a_queue_is_left_to_living_workers_of_higher_priority(fleet: Fleet) -> None:
    fleet.heartbeat("high", consumer_priority=10, queues=["jobs"])
    fleet.heartbeat("low", queues=["jobs", "other"], polling_interval=100)
    fleet.publish("a*9")
    fleet.publish("b*1", "other")
    low, high = fleet.slot("jobs other", worker="low"), fleet.slot(worker="high")
    assert low.fetch() == "a1"  # A standby polls once in each of its poll intervals.
    assert [low.fetch(), low.fetch()] == ["b1", None]
    assert high.fetch() == "a2"
    fleet.store.unregister("high")
    fleet.heartbeat("low", queues=["jobs", "other"], polling_interval=100)
    assert low.fetch() == "a2"


def test_a_standby_polls_every_third_interval(fleet: Fleet, clock) -> None:
    fleet.heartbeat("high", consumer_priority=1, queues=["jobs"])
    fleet.heartbeat("low", queues=["jobs"], polling_interval=0.02)
    fleet.publish("a*2")
    low = fleet.slot(worker="low")
    assert low.fetch() == "a1"
    clock.advance(0.055)
    assert low.fetch() is None, "three polling intervals are 0.06 seconds"
    clock.advance(0.01)
    assert low.fetch() == "a2"


def test_workers_of_equal_priority_and_of_other_queues_do_not_matter(fleet: Fleet) -> None:
    fleet.heartbeat("same", consumer_priority=5, queues=["jobs"])
    fleet.heartbeat("elsewhere", consumer_priority=9, queues=["other"])
    fleet.heartbeat("me", consumer_priority=5, queues=["jobs"], polling_interval=100)
    fleet.publish("a*3")
    slot = fleet.slot(worker="me")
    assert [slot.fetch(), slot.fetch(), slot.fetch()] == ["a1", "a2", "a3"]


def test_rollback_is_refused_while_a_worker_consumes_the_queue(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*5 b*2")
    fleet.heartbeat("consumer", queues=["jobs"])
    fleet.classify()
    assert fleet.store.rollback("jobs") is None
    fleet.store.unregister("consumer")
    fleet.store.set_queue_options("jobs", QueueOptions())
    assert [fleet.store.rollback("jobs", 3) for _ in range(4)] == [3, 3, 1, 0]
    assert fleet.drain() == "a1 b1 a2 b2 a3 a4 a5"


def test_reconciling_repairs_the_running_counts(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_limits={"a": LimitRule(1)}))
    crm = TaskLimit("crm", LimitRule(1))
    fleet.publish("a*3")
    slot, other = fleet.slot(), fleet.slot()
    assert slot.start(crm) == "a1"
    members = fleet.client.zrange("strategies:running", 0, -1)
    slot.ack()
    fleet.client.zadd("strategies:running", dict.fromkeys([*members, "malformed"], 0))
    assert other.start(crm) is None
    assert fleet.store.reconcile_running() == 4
    assert other.start(crm) == "a2"

    fleet.client.delete("strategies:running")
    assert fleet.store.reconcile_running() == 2
    assert slot.start(crm) is None


def test_only_the_owner_releases_a_lock_and_a_running_job_still_blocks_the_queue(
    fleet: Fleet,
) -> None:
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*2")
    fleet.heartbeat("other")
    owner, other = fleet.slot(), fleet.slot(worker="other")
    assert owner.fetch() == "a1"
    assert fleet.heartbeat("worker", queues=["jobs"]).locks.held == {
        "jobs": owner.held.fencing_token
    }
    assert fleet.store.release_locks("other", ["jobs"]) == []
    assert fleet.store.release_locks("worker", ["jobs"]) == ["jobs"]
    assert other.fetch() is None
    owner.ack()
    assert other.fetch() == "a2"
