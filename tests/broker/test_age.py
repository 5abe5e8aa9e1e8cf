"""Queues and limits order their tenants after years of work as they do on their first day."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from celery_strategies.broker.constants import TIE_RANGE, TURN_UNITS
from celery_strategies.broker.models import LimitId, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.support.clock import Clock

#: The virtual time of one second of work, or of one job when sharing by jobs.
SECOND = TURN_UNITS * TIE_RANGE
DAY = 86_400
NAMES = "lkjihgfedcba"


def start_over(fleet: Fleet, clock: Clock, *, by_time: bool) -> None:
    clock.flush_redis()
    fleet.heartbeat("worker", lease=10**8)
    for queue in ("jobs", "other"):
        fleet.store.set_queue_options(queue, replace(FAIR, share_by_time=by_time))


@pytest.mark.parametrize(
    ("by_time", "weight", "seconds"),
    [(True, 1, 5 * DAY), (True, 0.001, 600), (False, 0.000002, 1)],
    ids=["a year of work", "a low weight", "by jobs"],
)
def test_a_queue_that_is_never_empty_keeps_the_order_of_arrival(
    fleet, clock, by_time, weight, seconds
):
    start_over(fleet, clock, by_time=by_time)
    fleet.publish(f"x*100:{weight:f}")
    slot = fleet.slot()
    for _ in range(73):
        assert slot.fetch()
        clock.advance(seconds)
    slot.fetch()
    fleet.publish(" ".join(f"{name}*1" for name in NAMES))
    assert "".join(name[0] for name in iter(slot.fetch, None)).replace("x", "") == NAMES


@pytest.mark.parametrize("by_time", [False, True], ids=["by jobs", "by time"])
@pytest.mark.parametrize("age", [2**52 - 3 * SECOND, 2**52 - 9 * SECOND, 3650 * DAY * SECOND])
def test_an_old_queue_starts_the_same_jobs_as_a_young_one(fleet, clock, by_time, age):
    def run(virtual_time: int) -> list[str]:
        start_over(fleet, clock, by_time=by_time)
        fleet.client.hset(KEYS.state("jobs"), "time:0", virtual_time)
        fleet.publish("x*150")
        rng = Random(1)
        slots = [fleet.slot() for _ in range(5)]
        starts = []
        for _ in range(150):
            if rng.random() < 0.4:
                name = rng.choice(NAMES)
                fleet.publish(f"{name}*{rng.randint(1, 3)}:{3 if name < 'c' else 1}")
            starts.append(rng.choice(slots).fetch()[0])
            clock.advance(1)
        return starts

    assert run(DAY * SECOND) == run(age)
    assert float(fleet.client.hget(KEYS.state("jobs"), "time:0")) < 2**51


@pytest.mark.parametrize("age", [2 * 10**13 - 50_000, 10**14 - 70_000, 3 * 10**14])
def test_an_old_limit_serves_the_same_tenants_and_priorities_as_a_young_one(fleet, clock, age):
    limit = TaskLimit("api", LimitRule(interval_ms=1000, burst=2))
    key = KEYS.limit(LimitId.for_task(limit.name))

    def run(virtual_time: int) -> str:
        start_over(fleet, clock, by_time=False)
        fleet.client.hset(key, "time:0", virtual_time)
        fleet.publish("a*10 b*20:2")
        fleet.publish("c*10 a*3", "other")
        fleet.publish("x*3", priority=1)
        slot = fleet.slot("jobs other")
        starts = ""
        for _ in range(46):
            while name := slot.start(limit):
                starts += name[0]
            clock.advance(1)
            fleet.store.promote_scheduled(["jobs", "other"])
        return starts

    young = run(0)
    assert young.endswith("xxx")
    assert run(age) == young
    assert int(fleet.client.hget(key, "time:0")) < 10**13 + 10**6


def test_an_old_limit_whose_state_has_expired_keeps_sharing(fleet, clock):
    start_over(fleet, clock, by_time=False)
    limit = TaskLimit("api", LimitRule(1))
    key = KEYS.limit(LimitId.for_task(limit.name))
    fleet.client.hset(key, "time:0", 18 * 10**12)
    fleet.publish("a*9 b*9 c*9")
    slot = fleet.slot()
    assert slot.start(limit)
    assert not fleet.slot().start(limit)
    fleet.client.hdel(key, "time:0")
    assert sorted(slot.start(limit)[0] for _ in range(9)) == sorted("abc" * 3)
