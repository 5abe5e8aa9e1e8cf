"""Weighted fair share, and the limits and pauses of tenants."""

from __future__ import annotations

import itertools
import random
from collections import Counter
from dataclasses import replace

import pytest

from celery_strategies.broker.models import LimitId
from celery_strategies.broker.models.ids import Target
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet

#: The jobs to publish, and the expected fetch order, whether or not the jobs end.
ORDERS = {
    "tenants take turns": ("a*100 b*20", "a1 b1 a2 b2 a3 b3 a4 b4 a5 b5"),
    "a weight counts in each turn": ("h*50:3 l*50", "h1 h2 h3 l1 h4 h5 h6 l2"),
    "three weights": ("h*8:3 l*4 b*2", "h1 h2 h3 l1 b1"),
    "a heavy backlog of others does not hide a light tenant": (
        "a*40:3 b*40",
        "a1 a2 a3 b1 a4 a5 a6 b2 a7 a8 a9 b3 a10 a11 a12 b4",
    ),
    "many weights": ("a*10:2 b*10 c*10", "a1 a2 b1 c1 a3 a4 b2 c2"),
    "weights below 1": ("a*20:0.1 b*20", "b1 b2 b3 b4 b5 b6 b7 b8 b9 a1 b10"),
    "a huge weight": ("a*20:1000000 b*5", "a1 a2 a3 a4 a5 a6 a7 a8 a9 a10"),
    "a lone tenant gets every slot": ("a*10", "a1 a2 a3 a4 a5 a6 a7 a8 a9 a10 ."),
    "few jobs soon run": (
        "whale*500 minnow*3",
        "whale1 minnow1 whale2 minnow2 whale3 minnow3 whale4",
    ),
    "jobs without a tenant share as one tenant": ("a*20 -*5", "a1 -1 a2 -2 a3 -3"),
}
#: Alternating steps as above, for one slot, which ends each job before the next.
TURNS = {
    "a late tenant neither waits nor catches up": (
        "a*20",
        "a1 a2 a3 a4",
        "b*3",
        "b1 a5 b2 a6 b3 a7 a8",
    ),
    "a returning tenant has no credit": ("a*20 b*1", "a1 b1 a2 a3 a4 a5", "b*4", "b2 a6 b3 a7"),
    "a new tenant goes before one that was just served": ("a*9 b*9", "a1 b1 a2", "c*1", "b2 c1 a3"),
}


@pytest.mark.parametrize("steps", ORDERS.values(), ids=ORDERS)
def test_tenants_get_their_shares(fleet: Fleet, steps: tuple[str, str]) -> None:
    published, expected = steps
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish(published)
    fleet.classify()
    assert fleet.fetch(len(expected.split())) == expected


@pytest.mark.parametrize("steps", (ORDERS | TURNS).values(), ids=ORDERS | TURNS)
def test_tenants_take_turns_in_one_slot(fleet: Fleet, steps: tuple[str, ...]) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    slot = fleet.slot()
    for published, expected in zip(steps[::2], steps[1::2], strict=True):
        fleet.publish(published)
        fleet.classify()
        assert " ".join(slot.fetch() or "." for _ in expected.split()) == expected


def test_each_priority_has_its_own_turns(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*2 b*2", priority=1)
    fleet.publish("c*2 d*2", priority=0)
    assert fleet.fetch(8) == "c1 d1 c2 d2 a1 b1 a2 b2"


def test_an_unstarted_job_is_next_and_costs_no_turn(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*10 b*10")
    assert fleet.fetch(4) == "a1 b1 a2 b2"
    for name in ("a2", "a1"):
        fleet.slots[name].requeue()
    assert fleet.fetch(6) == "a1 a2 a3 b3 a4 b4"


def test_a_weight_override_applies_at_once(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*20 b*20")
    slot = fleet.slot()
    assert [slot.fetch() for _ in range(4)] == ["a1", "b1", "a2", "b2"]
    fleet.store.set_weight("jobs", "a", 3)
    assert Counter(slot.fetch()[0] for _ in range(8)) == {"a": 6, "b": 2}
    fleet.store.set_weight("jobs", "a", None)
    assert Counter(slot.fetch()[0] for _ in range(8)) == {"a": 4, "b": 4}


def test_a_tenant_limit_applies_until_a_job_ends(fleet: Fleet) -> None:
    fleet.store.set_queue_options(
        "jobs", replace(FAIR, tenant_limits={"a": LimitRule(1)}, tenant_default_limit=LimitRule(2))
    )
    fleet.publish("a*2 b*3 -*3")
    assert fleet.fetch(8) == "a1 b1 -1 b2 -2 -3 . ."
    fleet.ack("a1")
    assert fleet.fetch(2) == "a2 ."
    fleet.ack("b1")
    assert fleet.fetch(2) == "b3 ."


@pytest.mark.parametrize("rule", ["limit", "pause"])
def test_a_tenant_runs_as_soon_as_its_rule_is_lifted(fleet: Fleet, rule: str) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*2 b*1")
    if rule == "limit":
        fleet.store.override_limit(LimitId.for_tenant("jobs", "a"), LimitRule(0))
    else:
        fleet.store.pause(Target(queue="jobs", tenant="a").pause_id, 9e12)
    assert fleet.fetch(2) == "b1 ."
    if rule == "limit":
        fleet.store.override_limit(LimitId.for_tenant("jobs", "a"), None)
    else:
        fleet.store.resume(Target(queue="jobs", tenant="a").pause_id)
    assert fleet.fetch(3) == "a1 a2 ."


def test_tenants_run_as_soon_as_the_default_tenant_limit_is_raised(fleet: Fleet) -> None:
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_default_limit=LimitRule(1)))
    fleet.publish("a*3 b*3")
    assert fleet.fetch(3) == "a1 b1 ."
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_default_limit=LimitRule(2)))
    assert fleet.fetch(3) == "a2 b2 ."
    # An override takes precedence over the settings.
    fleet.store.override_limit(LimitId.for_selection(None, "*"), LimitRule(3))
    assert fleet.fetch(3) == "a3 b3 ."


def test_a_pause_ends_by_itself(fleet: Fleet, clock) -> None:
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*1 b*1")
    fleet.store.pause(Target(queue="jobs", tenant="a").pause_id, clock.time() * 1000 + 1200)
    assert fleet.fetch(2) == "b1 ."
    while (wait := fleet.store.promote_scheduled(["jobs"])) is not None:
        assert wait <= 1200
        clock.advance(0.1)
    assert fleet.fetch() == "a1"


def test_a_queue_can_be_paused(fleet: Fleet, clock) -> None:
    fleet.publish("a*2")
    fleet.store.pause(Target(queue="jobs").pause_id, 9e12)
    assert fleet.fetch() == "."
    fleet.store.resume(Target(queue="jobs").pause_id)
    assert fleet.fetch() == "a1"
    fleet.store.pause(Target(queue="jobs").pause_id, clock.time() * 1000 - 1)  # Already expired.
    assert fleet.fetch() == "a2"


@pytest.mark.parametrize("seed", range(12))
def test_in_one_slot_no_tenant_falls_behind_another_by_more_than_a_job_each(
    fleet: Fleet, seed: int
) -> None:
    """Golestani's bound: |S1/w1 - S2/w2| <= 1/w1 + 1/w2 over every time in which both have jobs waiting."""
    rng = random.Random(seed)
    weights = {name: rng.choice([1, 1, 2, 3, 0.5, 5, 7, 0.1, 12.5, 1.7]) for name in "abcde"}
    fleet.store.set_queue_options("jobs", FAIR)
    waiting: Counter[str] = Counter()
    served = dict.fromkeys(weights, 0)
    spans: dict[tuple[str, str], tuple[float, float]] = {}
    slot = fleet.slot()

    def publish(tenant: str) -> None:
        count = rng.randint(1, 40)
        fleet.publish(f"{tenant}*{count}:{weights[tenant]}")
        waiting[tenant] += count
        fleet.classify()

    def check_bound() -> None:
        for pair in itertools.combinations(weights, 2):
            if all(waiting[tenant] for tenant in pair):
                one, other = (served[tenant] / weights[tenant] for tenant in pair)
                low, high = spans.get(pair, (one - other, one - other))
                spans[pair] = min(low, one - other), max(high, one - other)
                bound = sum(1 / weights[tenant] for tenant in pair)
                assert spans[pair][1] - spans[pair][0] <= bound * 1.001, (pair, weights)
            else:
                spans.pop(pair, None)

    for tenant in weights:
        publish(tenant)
    for _ in range(250):
        if rng.random() < 0.05:
            publish(rng.choice(list(weights)))
        check_bound()
        name = slot.fetch()
        if name:
            served[name[0]] += 1
            waiting[name[0]] -= 1


@pytest.mark.slow
def test_tenants_share_the_time_of_the_slots_not_the_jobs(fleet: Fleet, set_clock) -> None:
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=True))
    fleet.publish("long*100 short*500")
    fleet.classify()
    minutes, used = {"l": 10, "s": 1}, Counter[str]()
    free_at = {fleet.slot(): 0, fleet.slot(): 0}
    while min(free_at.values()) < 300:
        slot = min(free_at, key=free_at.get)
        set_clock(free_at[slot])
        tenant = slot.fetch()[0]
        used[tenant] += minutes[tenant]
        free_at[slot] += minutes[tenant]
    assert used["l"] / used["s"] == pytest.approx(1, abs=0.1)
