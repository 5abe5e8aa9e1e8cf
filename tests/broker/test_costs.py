"""Rates with costs, and back-offs, on a clock that the test controls. Rates are in units a minute."""

from __future__ import annotations

import pytest

from celery_strategies.broker.models import LimitId, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet

MINUTE_MS = 60_000


def get_limit(cost: float | None = None, burst: int = 10) -> TaskLimit:
    """Return a limit of one unit a minute."""
    return TaskLimit("api", LimitRule(None, MINUTE_MS, burst), cost=cost)


@pytest.fixture
def run_at(fleet: Fleet, set_clock):
    """Start and finish all jobs that may start at a minute, and return their names. Jobs cost by their tenant."""

    def run_at(minute: int, costs: dict[str, float], queues: str = "jobs") -> list[str]:
        set_clock(minute)
        fleet.heartbeat("worker")
        fleet.store.promote_scheduled(queues.split())
        slot, started = fleet.slot(queues), []
        while name := slot.fetch():
            if fleet.store.acquire_limits(slot.held.tag, [get_limit(costs.get(name[0]))]):
                started.append(name)
        return started

    return run_at


def test_a_job_starts_when_the_debt_of_earlier_jobs_is_paid(fleet: Fleet, run_at):
    fleet.publish("a*5")
    starts = {minute: run_at(minute, {"a": 4}) for minute in range(8)}
    assert {minute: names for minute, names in starts.items() if names} == {
        0: ["a1", "a2", "a3"],
        3: ["a4"],
        7: ["a5"],
    }


def test_a_job_above_the_burst_runs_and_later_jobs_wait_for_its_excess(fleet: Fleet, run_at):
    fleet.publish("a*1 b*1")
    starts = [run_at(minute, {"a": 25, "b": 1}) for minute in (0, 15, 16)]
    assert starts == [["a1"], [], ["b1"]]


def test_small_jobs_of_other_tenants_do_not_starve_a_large_one(fleet: Fleet, run_at):
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*100")
    assert len(run_at(0, {"a": 1})) == 10
    fleet.publish("b*1")
    assert "b1" in [name for minute in range(1, 24) for name in run_at(minute, {"a": 1, "b": 20})]


def test_a_job_that_does_not_start_gets_its_cost_back(fleet: Fleet, run_at):
    fleet.publish("a*1")
    slot = fleet.slot()
    assert slot.start(get_limit(10)) == "a1"
    slot.requeue()
    assert run_at(0, {"a": 10}) == ["a1"]


def test_a_refund_wakes_the_waiters_and_stops_at_the_burst(fleet: Fleet, run_at):
    fleet.publish("a*1 b*30")
    slot = fleet.slot()
    assert slot.start(get_limit(100)) == "a1"
    assert run_at(0, {"b": 1}) == []
    fleet.client.delete(KEYS.marker("jobs"))
    fleet.store.settle_costs(slot.held.tag, {"api": 98})
    assert fleet.client.zrange(KEYS.marker("jobs"), 0, -1) == ["timer"]
    assert run_at(50, {"b": 1}) == []
    fleet.store.settle_costs(slot.held.tag, {"api": 0})
    assert "job" in fleet.client.zrange(KEYS.marker("jobs"), 0, -1)
    assert len(run_at(50, {"b": 1})) == 10


def test_after_a_backoff_its_job_goes_first_and_no_burst_follows(fleet: Fleet, run_at):
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*3 b*3")
    slots = [fleet.slot() for _ in range(2)]
    assert [slot.start(get_limit()) for slot in slots] == ["a1", "b1"]
    for slot, minutes in zip(slots, (29.5, 9.5), strict=True):  # The shorter delay changes nothing.
        message = slot.held.message
        fleet.store.back_off(slot.pop_tag(), message, 60 * minutes, [LimitId.for_task("api")])
    assert [run_at(minute, {}) for minute in (0, 29, 30, 31)] == [[], [], ["b1"], ["a1"]]


def test_a_job_that_was_fetched_before_a_backoff_does_not_start(fleet: Fleet, run_at):
    fleet.publish("a*2")
    limit = TaskLimit("api", LimitRule(2))
    blockers = [fleet.slot() for _ in range(2)]
    assert [slot.start(limit) for slot in blockers] == ["a1", "a2"]
    fleet.publish("b*1")
    assert fleet.slot().start(limit) is None
    blockers[0].ack()
    assert fleet.fetch() == "b1"
    message = blockers[1].held.message
    fleet.store.back_off(blockers[1].pop_tag(), message, 600, [LimitId.for_task("api")])
    assert not fleet.store.acquire_limits(fleet.slots["b1"].pop_tag(), [limit])
    fleet.store.override_limit(LimitId.for_task("api"), None)  # An operator ends the back-off.
    assert sorted(fleet.drain().split()) == ["a2", "b1"]


def test_a_reset_clears_a_debt(fleet: Fleet, run_at):
    fleet.publish("a*1 b*1")
    assert run_at(0, {"a": 10**10, "b": 1}) == ["a1"]
    fleet.store.override_limit(LimitId.for_task("api"), None)
    assert run_at(0, {"b": 1}) == ["b1"]


def test_small_jobs_do_not_starve_a_job_by_using_its_two_limits_in_turn(fleet: Fleet, set_clock):
    limits = {name: [get_limit(7)._replace(name=name)] for name in "ab"}
    limits["c"] = [get_limit(10)._replace(name=name) for name in "ab"]
    started = []
    for minute in range(60):
        set_clock(minute)
        fleet.heartbeat("worker")
        fleet.store.promote_scheduled(["jobs"])
        fleet.publish({0: "a*1", 5: "b*1"}.get(minute % 10, "") + " c*1" * (minute == 6))
        slot = fleet.slot()
        while name := slot.fetch():
            if fleet.store.acquire_limits(slot.held.tag, limits[name[0]]):
                started.append(name)
    assert "c1" in started[:6]
