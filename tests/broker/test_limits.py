"""Fleet-wide concurrency and rate limits of tasks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import ALL_PRIORITIES, LimitId, QueueSpec, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet

CRM = TaskLimit("crm", LimitRule(1))
LOGIN = TaskLimit("login", LimitRule(1))


def get_backlog(fleet: Fleet, queue: str = "jobs") -> int:
    return fleet.store.count_backlog(queue, ALL_PRIORITIES).queued


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
def test_a_concurrency_limit_starts_jobs_in_order(fleet: Fleet, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue_options("jobs", FAIR)
    two = TaskLimit("crm", LimitRule(2))
    fleet.publish("a*6")
    slots = [fleet.slot() for _ in range(5)]
    assert [slot.start(two) for slot in slots] == ["a1", "a2", None, None, None]
    assert get_backlog(fleet) == 4
    assert slots[0].start(two) == "a3"
    assert slots[3].start(two) is None
    assert slots[1].start(two) == "a4"
    fleet.publish("a*1")
    assert slots[4].start(two) is None
    assert [slots[turn % 2].start(two) for turn in range(4)] == ["a5", "a6", "a7", None]


def test_a_throttled_backlog_blocks_no_other_job(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("whale*50")
    busy, slot = fleet.slot(), fleet.slot()
    assert busy.start(CRM) == "whale1"
    assert slot.start(CRM) is None
    assert get_backlog(fleet) == 49
    fleet.publish("whale*1")
    assert slot.start() == "whale51"  # It does not have that limit.
    fleet.publish("minnow*2")
    assert slot.start(CRM) is None
    fleet.publish("late*1", priority=3)
    fleet.publish("urgent*1", priority=0)
    assert slot.start(CRM) is None
    assert [busy.start(CRM) for _ in range(4)] == ["whale2", "minnow1", "urgent1", "whale3"]


def test_urgent_jobs_have_the_capacity_of_a_limit_first(fleet: Fleet) -> None:
    fleet.publish("late*20", priority=3)
    busy, slot = fleet.slot(), fleet.slot()
    assert busy.start(CRM) == "late1"
    assert slot.start(CRM) is None
    fleet.publish("urgent*1")
    assert slot.start(CRM) is None
    assert [busy.start(CRM), busy.start(CRM)] == ["urgent1", "late2"]


def test_a_limit_holds_over_queues(fleet: Fleet) -> None:
    fleet.publish("a*2", "a")
    fleet.publish("b*2", "b")
    one, other = fleet.slot("a"), fleet.slot("b")
    assert [one.start(CRM), other.start(CRM)] == ["a1", None]
    one.ack()
    assert other.start(CRM) == "b1"


def test_a_job_needs_capacity_in_all_its_limits(fleet: Fleet) -> None:
    fleet.publish("both*1")
    fleet.publish("crm*1", "crm")
    fleet.publish("login*1", "login")
    both, crm, login = fleet.slot(), fleet.slot("crm"), fleet.slot("login")
    assert both.start(CRM, LOGIN) == "both1"
    assert [crm.start(CRM), login.start(LOGIN)] == [None, None]
    both.ack()
    assert [crm.fetch(), login.fetch()] == ["crm1", "login1"]


def test_jobs_with_two_limits_cannot_keep_each_other_waiting(fleet: Fleet) -> None:
    """Some wait for the one limit, some for the other, and both have capacity: a job runs."""
    fleet.publish("crm*1 login*1 both*6")
    crm, login = fleet.slot(), fleet.slot()
    assert [crm.start(CRM), login.start(LOGIN)] == ["crm1", "login1"]
    one, other = fleet.slot(), fleet.slot()
    for turn in range(3):
        slot, limits = ((one, (CRM, LOGIN)), (other, (LOGIN, CRM)))[turn % 2]
        assert slot.fetch()
        assert slot.held
        assert not fleet.store.acquire_limits(slot.held.tag, limits)
        slot.held = None
    crm.ack()
    login.ack()
    assert sorted(filter(None, (one.start(CRM, LOGIN) for _ in range(6)))) == [
        f"both{number}" for number in range(1, 7)
    ]


def test_a_higher_limit_applies_to_throttled_jobs(fleet: Fleet) -> None:
    fleet.publish("a*9")
    slots = [fleet.slot() for _ in range(5)]
    assert [slot.start(CRM) for slot in slots] == ["a1", None, None, None, None]
    fleet.store.set_default_limit(LimitId.for_task("crm"), LimitRule(3))
    three = TaskLimit("crm", LimitRule(3))
    assert [slot.start(three) for slot in slots[1:]] == ["a2", "a3", None, None]


def test_a_limit_that_left_the_code_strands_no_job(fleet: Fleet) -> None:
    fleet.publish("a*9")
    slots = [fleet.slot() for _ in range(4)]
    assert [slot.start(CRM) for slot in slots] == ["a1", None, None, None]
    # A worker with the new code: it acquires no limits for a job that was throttled.
    assert [slots[0].start(), slots[1].start(), slots[2].start()] == ["a2", "a3", "a4"]


def test_a_rate_is_kept_over_all_slots(clock, fleet: Fleet) -> None:
    rate = TaskLimit("api", LimitRule(interval_ms=20))
    fleet.publish("a*30")
    slots = [fleet.slot() for _ in range(4)]
    starts = []
    for _ in range(10):
        fleet.store.promote_scheduled(["jobs"])
        starts.append(sum(bool(slot.start(rate)) for slot in slots * 2))
        clock.advance(0.021)
    # At first some start at once: those that could have started in the last 0.1 s.
    assert starts == [6] + [1] * 9


def test_a_rate_is_fully_used(fleet: Fleet, set_clock) -> None:
    rate = TaskLimit("api", LimitRule(interval_ms=60_000))
    fleet.publish("a*30")
    slots = [fleet.slot() for _ in range(4)]
    for minute in range(20):
        set_clock(minute)
        fleet.store.promote_scheduled(["jobs"])
        assert [name for slot in slots if (name := slot.start(rate))] == [f"a{minute + 1}"]


def test_a_burst_lets_some_start_at_once(fleet: Fleet) -> None:
    hourly = TaskLimit("api", LimitRule(interval_ms=3_600_000, burst=3))
    fleet.publish("a*9")
    assert [fleet.slot().start(hourly) for _ in range(5)] == ["a1", "a2", "a3", None, None]


def test_tenant_and_task_limits_apply_together(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_limits={"a": LimitRule(1)}))
    fleet.publish("a*3")
    one, other = fleet.slot(), fleet.slot()
    assert [one.start(CRM), other.start(CRM)] == ["a1", None]
    assert [one.start(CRM), other.start(CRM), one.start(CRM), one.start(CRM)] == [
        *("a2", None, "a3", None),
    ]


def test_a_requeued_job_acquires_its_limit_before_throttled_jobs(fleet: Fleet) -> None:
    fleet.publish("a*4")
    busy, slot = fleet.slot(), fleet.slot()
    assert [busy.start(CRM), slot.start(CRM), busy.start(CRM)] == ["a1", None, "a2"]
    busy.requeue()
    assert [busy.start(CRM), busy.start(CRM), busy.start(CRM)] == ["a2", "a3", "a4"]


def test_a_purged_queue_keeps_no_capacity(fleet: Fleet) -> None:
    fleet.publish("a*4", "a")
    fleet.publish("b*4", "b")
    busy, waiting, other = fleet.slot("a"), fleet.slot("a"), fleet.slot("b")
    assert [busy.start(CRM), waiting.start(CRM), other.start(CRM)] == ["a1", None, None]
    assert fleet.store.purge("a") == 3
    assert [busy.start(CRM), other.start(CRM)] == [None, "b1"]


def test_acquiring_twice_changes_nothing(fleet: Fleet) -> None:
    fleet.publish("a*3")
    slot, other = fleet.slot(), fleet.slot()
    assert slot.start(CRM) == "a1"
    assert slot.held
    assert fleet.store.acquire_limits(slot.held.tag, [CRM])
    assert fleet.client.zcard("strategies:running") == 1
    assert other.start(CRM) is None
    assert slot.start(CRM) == "a2"


def test_an_unused_limit_expires(fleet: Fleet) -> None:
    fleet.publish("a*2")
    slot = fleet.slot()
    assert [slot.start(CRM), slot.start(CRM), slot.start(CRM)] == ["a1", "a2", None]
    assert fleet.client.pttl("strategies:limit:task:crm") > 0
    assert not fleet.client.exists("strategies:blocked_queues:task:crm", "strategies:running")


def test_celerys_rate_limit_is_that_of_all_workers_together(fleet: Fleet, clock) -> None:
    """Two workers that consume the queue start twice as many as one."""
    hourly = TaskLimit("rate of task", LimitRule(interval_ms=3_600_000), per_worker=True)

    def next_start(*workers: str) -> float:
        """Return in how many ms the next job may start, with these workers."""
        clock.flush_redis()
        for worker in workers:
            fleet.heartbeat(worker, queues=["jobs", "other"])
            fleet.heartbeat(worker, queues=["jobs"])
        fleet.heartbeat("gone", queues=["jobs"])
        fleet.store.unregister("gone")
        fleet.heartbeat("elsewhere", queues=["jobs"])
        fleet.heartbeat("elsewhere", queues=["other"])
        fleet.publish("a*2")
        assert [fleet.slot(worker="elsewhere").start(hourly) for _ in range(2)][1] is None
        return fleet.store.promote_scheduled(["jobs"])

    assert next_start("w1") == pytest.approx(3_600_000, rel=0.01)
    assert next_start("w1", "w2") == pytest.approx(1_800_000, rel=0.01)
    assert next_start("w1", "w2", "w3", "w4") == pytest.approx(900_000, rel=0.01)


def test_celerys_rate_limit_does_not_change_with_the_queue_of_each_job(fleet: Fleet) -> None:
    hourly = TaskLimit("rate of task", LimitRule(interval_ms=3_600_000), per_worker=True)
    fleet.heartbeat("w1", queues=["jobs", "other"])
    fleet.heartbeat("w2", queues=["jobs"])
    fleet.publish("a*3")
    fleet.publish("b*3", "other")
    assert fleet.slot(worker="w1").start(hourly)
    for queue in ("other", "jobs"):
        assert fleet.slot(queue, worker="w1").start(hourly) is None
        assert fleet.client.hget("strategies:limit:task:rate of task", "workers") == "2"


def test_celerys_rate_limit_forgets_a_queue_that_the_task_has_left(fleet: Fleet) -> None:
    hourly = TaskLimit("rate of task", LimitRule(interval_ms=3_600_000), per_worker=True)
    key = "strategies:limit:task:rate of task"
    fleet.heartbeat("w1", queues=["jobs", "other"])
    fleet.heartbeat("w2", queues=["jobs"])
    fleet.publish("a*1")
    fleet.publish("b*1", "other")
    assert fleet.slot(worker="w1").start(hourly)
    fleet.client.hincrby(key, "workers_seen_at", -2 * 3_600_000)
    fleet.slot("other", worker="w1").start(hourly)
    assert fleet.client.hmget(key, "workers", "workers_queue") == [None, "other"]


def test_a_throttled_job_can_starve_once_its_limit_has_room(clock, fleet: Fleet) -> None:
    fleet.publish("a*2")
    busy, slot = fleet.slot(), fleet.slot()
    assert [busy.start(CRM), slot.start(CRM)] == ["a1", None]

    def stall() -> int:
        fleet.store.maintain_queues([QueueSpec("jobs")])
        clock.advance(60)
        return int(fleet.store.maintain_queues([QueueSpec("jobs")])["jobs"] // 60)

    assert stall() == 0
    busy.ack()
    assert stall() == 1
