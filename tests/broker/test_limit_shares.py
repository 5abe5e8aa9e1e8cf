"""Tenants share a task's limit in the unit that it counts, whatever their queues."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from celery_strategies.broker.models import TaskLimit, WorkerInfo
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR

QUEUES = ("first", "second")
BY_TIME = replace(FAIR, share_by_time=True)


@pytest.fixture
def run(fleet, clock):
    """Serve both queues by rank in steps of 0.1 s, and count the starts. Limits and steps to run are by tenant."""
    slots, remaining = [fleet.slot(" ".join(QUEUES)) for _ in range(4)], Counter()

    def run(
        steps: int, limits: dict[str, TaskLimit], lengths=(), on_start=lambda tenant: None, extra=()
    ):
        starts = Counter()
        for _ in range(steps):
            fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=4), BY_TIME, BY_TIME)
            fleet.store.promote_scheduled(QUEUES)
            for slot in slots:
                remaining[slot] -= 1
                while remaining[slot] <= 0 and (name := slot.fetch()):
                    if fleet.store.acquire_limits(slot.held.tag, [*extra, limits[name[0]]]):
                        starts[name[0]] += 1
                        remaining[slot] = dict(lengths).get(name[0], 1)
                        on_start(name[0])
            clock.advance(0.1)
        return starts

    return run


@pytest.mark.parametrize("queue", QUEUES)
@pytest.mark.parametrize(("burst", "backlog", "weight"), [(1, 20, 1), (1000, 20, 2), (1000, 1, 1)])
def test_tenants_share_a_rate_by_their_costs(fleet, run, queue, burst, backlog, weight):
    rule = LimitRule(None, 1, burst)
    limits = {"w": TaskLimit("api", rule, cost=1000), "m": TaskLimit("api", rule, cost=100)}
    fleet.publish(f"whale*{backlog}", "first")
    fleet.publish(f"minnow*80:{weight}", queue)

    def refill(tenant: str) -> None:
        fleet.publish("whale*1" * (tenant == "w"), "first")

    run(30, limits, on_start=refill)
    starts = run(60, limits, on_start=refill)
    assert starts["m"] == pytest.approx(60 * weight / (weight + 1), abs=4)
    assert starts["w"] == 6 / (weight + 1)


@pytest.mark.parametrize("queue", QUEUES)
def test_tenants_share_a_rate_by_calls_however_long_those_take(fleet, run, queue):
    fleet.publish("a*30", "first")
    fleet.publish("b*30", queue)
    limits = dict.fromkeys("ab", TaskLimit("api", LimitRule(None, 200)))
    assert run(60, limits, {"b": 5}) == pytest.approx({"a": 15, "b": 15}, abs=1)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("queue", QUEUES)
def test_tenants_share_a_concurrency_by_slots(fleet, run, queue, concurrency):
    fleet.publish("a*40", "first")
    fleet.publish("b*90", queue)
    limits = dict.fromkeys("ab", TaskLimit("api", LimitRule(concurrency)))
    run(30, limits, {"a": 4})
    starts = run(40, limits, {"a": 4})
    assert starts["b"] == pytest.approx(20 * concurrency, abs=4)


@pytest.mark.parametrize(
    "limit",
    [
        TaskLimit("api", LimitRule(1)),
        TaskLimit("api", LimitRule(None, 100)),
        TaskLimit("api", LimitRule(None, 1), cost=100),
    ],
    ids=["concurrency", "rate", "costs"],
)
def test_a_tenant_in_two_queues_has_one_share(fleet, run, limit):
    for queue in QUEUES:
        fleet.publish("a*50", queue)
    fleet.publish("b*50", "second")
    limits = dict.fromkeys("ab", limit)
    run(10, limits)
    assert run(60, limits) == pytest.approx({"a": 30, "b": 30}, abs=1)


@pytest.mark.parametrize("priority", [0, 3])
def test_a_concurrency_is_shared_by_slots_across_queues_unless_a_job_is_more_urgent(
    fleet, priority
):
    fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=3), FAIR, FAIR)
    limit, slots = TaskLimit("api", LimitRule(2)), [fleet.slot("first second") for _ in range(3)]
    fleet.publish("a*9", "first")
    fleet.publish("b*9", "second", priority)
    assert [slot.start(limit) for slot in slots] == ["a1", "a2", None]
    assert [slots[1].start(limit)[0] for _ in range(6)] == ["a" if priority else "b"] * 6


@pytest.mark.parametrize(("estimate", "real"), [(1000, 50), (10, 200)])
def test_tenants_share_a_rate_by_their_settled_costs(fleet, clock, estimate, real):
    """The jobs of a settle after 0.3 s."""
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*400 b*300")
    fleet.classify()
    rule, slot, running, used = LimitRule(None, 1, 3000), fleet.slot(), {}, Counter()
    for now in range(400):
        fleet.store.promote_scheduled(["jobs"])
        for each in running.pop(now, ()):
            fleet.store.settle_costs(each.held.tag, {"api": real})
            each.ack()
        while name := slot.fetch():
            limit = TaskLimit("api", rule, cost=estimate if name[0] == "a" else 100)
            if fleet.store.acquire_limits(slot.held.tag, [limit]):
                used[name[0]] += (real if name[0] == "a" else 100) * (now >= 250)
                if name[0] == "a":
                    running.setdefault(now + 3, []).append(slot)
                    slot = fleet.slot()
        clock.advance(0.1)
    assert used == pytest.approx({"a": 7500, "b": 7500}, rel=0.2)


def test_without_tenants_the_strategy_decides_which_queue_gets_a_limit(fleet):
    limit, slot = TaskLimit("api", LimitRule(1)), fleet.slot("first second")
    fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=2))
    fleet.publish("a*3", "first")
    fleet.publish("b*1", "second")
    assert [slot.start(limit), fleet.slot("first second").start(limit)] == ["a1", None]
    assert [slot.start(limit) for _ in range(3)] == ["a2", "a3", "b1"]


def test_a_large_job_does_not_take_the_units_that_small_ones_are_about_to_use(fleet, run, clock):
    """The slots are late, so that units for several small jobs have accrued."""
    rule = LimitRule(None, 1, 1000)
    limits = {"w": TaskLimit("api", rule, cost=2000), "m": TaskLimit("api", rule, cost=50)}
    fleet.publish("whale*9 minnow*60", "first")
    run(8, limits)
    starts = Counter()
    for _ in range(5):
        clock.advance(0.2)
        starts += run(1, limits)
    assert starts.keys() == {"m"}


@pytest.mark.parametrize("queue", QUEUES)
@pytest.mark.parametrize("cap", [1, 2])
@pytest.mark.parametrize("rule", [LimitRule(None, 500), LimitRule(1)], ids=["rate", "concurrency"])
def test_neither_limit_idles_for_a_job_that_needs_its_tenants_and_its_tasks(
    fleet, clock, queue, cap, rule
):
    """The other jobs of a take 0.35 s. A rate can wait 0.1 s for one of them to end, and loses nothing."""
    options, limit = replace(FAIR, tenant_default_limit=LimitRule(cap)), TaskLimit("api", rule)
    ends, calls, others = {fleet.slot(" ".join(QUEUES)): 0 for _ in range(6)}, [], 0
    fleet.publish("b*40", "first")
    for now in range(200):
        fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=6), options, options)
        fleet.store.promote_scheduled(QUEUES)
        if now == 2:
            fleet.publish("a*3", "first")
            fleet.publish("a*70", queue)
        for slot in [*ends, *ends]:
            while ends[slot] <= now and (name := slot.fetch()):
                if name[0] == "a" and int(name[1:]) > 3:
                    ends[slot], others = now + 7, others + 1
                elif fleet.store.acquire_limits(slot.held.tag, [limit]):
                    ends[slot] = now + (10 if rule.concurrency else 1)
                    calls.append(name[0])
        clock.advance(0.05)
    assert len(calls) >= 20
    assert 7 * others + 10 * calls.count("a") >= 198 * cap
    assert rule.concurrency or calls.count("a") == 3


def test_a_concurrency_keeps_a_permit_for_a_waiter_whose_workers_are_busy(fleet, clock):
    fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=0), FAIR, FAIR)
    limit, idle, busy = TaskLimit("api", LimitRule(1)), fleet.slot("first"), fleet.slot("second")
    fleet.publish("whale*20", "first")
    fleet.publish("light*1", "second")
    starts = []
    for _ in range(3):
        for _ in range(3):
            idle.start(limit)
            clock.advance(1)
            fleet.store.promote_scheduled(QUEUES)
        starts.append(busy.start(limit))
    assert "light1" in starts


def test_a_permit_is_kept_from_the_end_of_a_long_job(fleet, clock):
    limit, idle, busy = contest_permit(fleet)
    assert busy.start(limit) is None
    clock.advance(60)
    assert (idle.start(limit), busy.start(limit)) == (None, "light1")


def test_a_permit_that_was_kept_in_vain_is_not_kept_again_for_two_minutes(fleet, clock):
    """The workers of the second queue have a free slot every 12 s."""
    limit, idle, busy = contest_permit(fleet)
    idle_seconds = []
    for second in range(156):
        fleet.store.promote_scheduled(QUEUES)
        if second % 12 == 0:
            assert busy.start(limit) is None
        if not idle.start(limit):
            idle_seconds.append(second)
        clock.advance(1)
    assert idle_seconds == [*range(10), *range(132, 142)]


def test_no_permit_is_kept_for_a_job_that_is_gone(fleet):
    limit, idle, busy = contest_permit(fleet)
    assert busy.start(limit) is None
    fleet.store.purge("second")
    assert idle.start(limit)


def contest_permit(fleet):
    """Let a whale hold a limit of one job, and overtake a light tenant whose workers are busy."""
    fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=0), FAIR, FAIR)
    limit, idle, busy = TaskLimit("api", LimitRule(1)), fleet.slot("first"), fleet.slot("second")
    fleet.publish("whale*200", "first")
    fleet.publish("light*1", "second")
    assert idle.start(limit)
    assert busy.start(limit) is None
    for _ in range(4):
        assert idle.start(limit)
    return limit, idle, busy


@pytest.mark.parametrize("is_separate", [False, True], ids=["one limit", "two limits"])
def test_a_concurrency_does_not_upset_the_shares_of_a_rate(fleet, run, is_separate):
    rule = LimitRule(None if is_separate else 3, 1, 1000)
    extra = [TaskLimit("connections", LimitRule(3))] * is_separate
    limits = {"w": TaskLimit("api", rule, cost=2000), "m": TaskLimit("api", rule, cost=100)}
    fleet.publish("whale*9 minnow*70", "first")
    starts = run(120, limits, {"w": 4, "m": 4}, extra=extra)
    assert starts["m"] >= 45
