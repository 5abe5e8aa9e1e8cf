"""Limits that all workers share: so many at once, so many a second."""

from __future__ import annotations

import time

import pytest

from celery_strategies.broker.keys import Limit, Queue
from tests.broker.fleet import FAIR, PRIORITIES, Fleet, Slot
from tests.support.waiting import wait_until

CRM = Limit("crm", most=1)
LOGIN = Limit("login", most=1)


def depth(fleet: Fleet, queue: str = "jobs") -> int:
    return fleet.store.depth(Queue(queue, PRIORITIES))


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
def test_so_many_jobs_run_at_once_in_their_order(fleet: Fleet, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue("jobs", **FAIR)
    two = Limit("crm", most=2)
    fleet.publish("a*6")
    slots = [fleet.slot() for _ in range(5)]
    assert [slot.start(two) for slot in slots] == ["a1", "a2", None, None, None]
    assert depth(fleet) == 4
    assert slots[0].start(two) == "a3"
    assert slots[3].start(two) is None
    assert slots[1].start(two) == "a4"
    fleet.publish("a*1")
    assert slots[4].start(two) is None
    assert [slots[turn % 2].start(two) for turn in range(4)] == ["a5", "a6", "a7", None]


def test_a_backlog_over_a_limit_keeps_nobody_else_waiting(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR)
    fleet.publish("whale*50")
    busy, slot = fleet.slot(), fleet.slot()
    assert busy.start(CRM) == "whale1"
    assert slot.start(CRM) is None
    assert depth(fleet) == 49
    fleet.publish("whale*1")
    assert slot.start() == "whale51"  # It does not have that limit.
    fleet.publish("minnow*2")
    assert slot.start(CRM) is None
    fleet.publish("late*1", priority=3)
    fleet.publish("urgent*1", priority=0)
    assert slot.start(CRM) is None
    assert [busy.start(CRM) for _ in range(4)] == ["whale2", "minnow1", "urgent1", "whale3"]


def test_urgent_jobs_have_the_room_of_a_limit_first(fleet: Fleet) -> None:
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
    one.end()
    assert other.start(CRM) == "b1"


def test_a_job_needs_room_in_all_its_limits(fleet: Fleet) -> None:
    fleet.publish("both*1")
    fleet.publish("crm*1", "crm")
    fleet.publish("login*1", "login")
    both, crm, login = fleet.slot(), fleet.slot("crm"), fleet.slot("login")
    assert both.start(CRM, LOGIN) == "both1"
    assert [crm.start(CRM), login.start(LOGIN)] == [None, None]
    both.end()
    assert [crm.fetch(), login.fetch()] == ["crm1", "login1"]


def test_jobs_with_two_limits_cannot_keep_each_other_waiting(fleet: Fleet) -> None:
    """Some wait for the one limit, some for the other, and both have room: a job runs."""
    fleet.publish("crm*1 login*1 both*6")
    crm, login = fleet.slot(), fleet.slot()
    assert [crm.start(CRM), login.start(LOGIN)] == ["crm1", "login1"]
    one, other = fleet.slot(), fleet.slot()
    for turn in range(3):
        slot, limits = ((one, (CRM, LOGIN)), (other, (LOGIN, CRM)))[turn % 2]
        assert slot.fetch()
        assert slot.held
        assert not fleet.store.enter(slot.worker, slot.number, slot.held.tag, limits)
        slot.held = None
    crm.end()
    login.end()
    assert sorted(filter(None, (one.start(CRM, LOGIN) for _ in range(6)))) == [
        f"both{number}" for number in range(1, 7)
    ]


def test_a_higher_limit_holds_for_those_who_wait(fleet: Fleet) -> None:
    fleet.publish("a*9")
    slots = [fleet.slot() for _ in range(5)]
    assert [slot.start(CRM) for slot in slots] == ["a1", None, None, None, None]
    fleet.store.set_limit(Limit("crm", most=3))
    three = Limit("crm", most=3)
    assert [slot.start(three) for slot in slots[1:]] == ["a2", "a3", None, None]


def test_a_limit_that_left_the_code_strands_no_job(fleet: Fleet) -> None:
    fleet.publish("a*9")
    slots = [fleet.slot() for _ in range(4)]
    assert [slot.start(CRM) for slot in slots] == ["a1", None, None, None]
    # A worker with the new code: its task has no limit, and it says so of a job that waited for one.
    assert [slots[0].start(), slots[1].start(), slots[2].start()] == ["a2", "a3", "a4"]


def test_a_rate_is_kept_over_all_slots_and_used(fleet: Fleet) -> None:
    rate = Limit("api", every=20)
    fleet.publish("a*30")
    slots = [fleet.slot() for _ in range(4)]
    starts: list[float] = []

    def start(slot: Slot) -> None:
        fleet.store.due(["jobs"])
        if slot.start(rate):
            starts.append(time.monotonic())

    wait_until(lambda: [start(slot) for slot in slots] and len(starts) == 30, "30 jobs", interval=0)
    # At first some start at once: those that could have started in the last 0.1 s.
    assert 0.02 * 24 * 0.97 < starts[-1] - starts[0] < 0.02 * 29 * 2


def test_a_burst_lets_some_start_at_once(fleet: Fleet) -> None:
    hourly = Limit("api", every=3_600_000, burst=3)
    fleet.publish("a*9")
    assert [fleet.slot().start(hourly) for _ in range(5)] == ["a1", "a2", "a3", None, None]


def test_a_cap_and_a_limit_hold_together(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR, limits={"a": {"most": 1}})
    fleet.publish("a*3")
    one, other = fleet.slot(), fleet.slot()
    assert [one.start(CRM), other.start(CRM)] == ["a1", None]
    assert [one.start(CRM), other.start(CRM), one.start(CRM), one.start(CRM)] == [
        *("a2", None, "a3", None),
    ]


def test_a_job_that_did_not_run_has_the_room_next(fleet: Fleet) -> None:
    fleet.publish("a*4")
    busy, slot = fleet.slot(), fleet.slot()
    assert [busy.start(CRM), slot.start(CRM), busy.start(CRM)] == ["a1", None, "a2"]
    busy.move("back")
    assert [busy.start(CRM), busy.start(CRM), busy.start(CRM)] == ["a2", "a3", "a4"]


def test_a_purged_queue_keeps_no_room(fleet: Fleet) -> None:
    fleet.publish("a*4", "a")
    fleet.publish("b*4", "b")
    busy, waiting, other = fleet.slot("a"), fleet.slot("a"), fleet.slot("b")
    assert [busy.start(CRM), waiting.start(CRM), other.start(CRM)] == ["a1", None, None]
    assert fleet.store.purge("a") == 3
    assert [busy.start(CRM), other.start(CRM)] == [None, "b1"]


def test_repeating_the_question_changes_nothing(fleet: Fleet) -> None:
    fleet.publish("a*3")
    slot, other = fleet.slot(), fleet.slot()
    assert slot.start(CRM) == "a1"
    assert slot.held
    assert fleet.store.enter(slot.worker, slot.number, slot.held.tag, [CRM])
    assert fleet.client.hgetall("strategies:running") == {"crm": "1"}
    assert other.start(CRM) is None
    assert slot.start(CRM) == "a2"


def test_a_limit_that_nobody_uses_goes_away(fleet: Fleet) -> None:
    fleet.publish("a*2")
    slot = fleet.slot()
    assert [slot.start(CRM), slot.start(CRM), slot.start(CRM)] == ["a1", "a2", None]
    assert fleet.client.pttl("strategies:limit:crm") > 0
    assert not fleet.client.exists("strategies:line:crm", "strategies:running")


def test_celerys_rate_limit_is_that_of_all_workers_together(fleet: Fleet) -> None:
    """Two workers that read the queue start twice as many as one."""
    hourly = Limit("rate of task", every=3_600_000, per_worker=True)

    def next_start(*workers: str) -> float:
        """Return in how many ms the next job may start, with these workers."""
        fleet.client.flushall()
        for worker in workers:
            fleet.store.beat(worker, queues=["jobs", "other"])
            fleet.store.beat(worker, queues=["jobs"])
        fleet.store.beat("gone", queues=["jobs"])
        fleet.store.leave("gone")
        fleet.store.beat("elsewhere", queues=["jobs"])
        fleet.store.beat("elsewhere", queues=["other"])
        fleet.publish("a*2")
        assert [fleet.slot(worker="elsewhere").start(hourly) for _ in range(2)][1] is None
        return fleet.store.due(["jobs"])

    assert next_start("w1") == pytest.approx(3_600_000, rel=0.01)
    assert next_start("w1", "w2") == pytest.approx(1_800_000, rel=0.01)
    assert next_start("w1", "w2", "w3", "w4") == pytest.approx(900_000, rel=0.01)
