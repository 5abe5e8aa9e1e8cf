"""When sharing by time, a quiet tenant goes before those that have had their turns."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from celery_strategies.broker.constants import CREDIT_JOBS, VISITS_PER_TURN
from tests.broker.fleet import FAIR, KEYS


@pytest.fixture
def run(fleet, clock):
    """Run jobs of one second in one slot, and return the first letters of their tenants."""
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=True))
    slot = fleet.slot()

    def run(count: int) -> str:
        fleet.classify()
        starts = ""
        for _ in range(count):
            starts += slot.fetch()[0]
            clock.advance(1)
        return starts

    return run


@pytest.mark.parametrize("weight", [0.01, 1, 100])
def test_a_quiet_tenant_does_not_wait_for_the_round_to_end(fleet, run, weight):
    fleet.publish(" ".join(f"night{number}-*5:{weight}" for number in range(20)))
    run(42)
    fleet.publish(f"day*1:{weight}")
    assert run(1) == "d"


@pytest.mark.parametrize("weight", [0.01, 1, 100])
def test_the_credit_ends_after_a_few_jobs(fleet, run, weight):
    fleet.publish(f"a*60:{weight} c*60:{weight}")
    run(60)
    fleet.publish(f"b*30:{weight}")
    assert run(CREDIT_JOBS + 7) == "b" * CREDIT_JOBS + "bacbacb"


def test_publishing_one_job_at_a_time_does_not_renew_the_credit(fleet, run):
    fleet.publish("a*90")
    run(30)
    fleet.publish("b*1")
    starts = ""
    for _ in range(40):
        starts += run(1)
        fleet.publish("b*1" * starts.endswith("b"))
    assert starts[20:].count("a") == 10


@pytest.mark.slow
def test_a_stream_of_new_tenants_does_not_starve_a_heavy_one(fleet, run):
    fleet.publish("heavy*30 other*20")
    run(40)  # This spends the credit of the heavy one.
    starts = ""
    for number in range((CREDIT_JOBS + 2) * VISITS_PER_TURN):
        fleet.publish(f"new{number}-*1")
        starts += run(1)
    assert starts.count("h") == 2


def test_the_memory_of_usage_is_bounded(fleet, run):
    key = KEYS.root + "{jobs}:run_times"
    fleet.client.hset(key, mapping=dict.fromkeys(range(20_000), 1))
    fleet.publish("a*1 b*1 c*1")
    run(3)
    assert fleet.client.hlen(key) == 20_000
    assert fleet.client.ttl(key) > 0


def test_one_long_job_in_the_past_costs_a_tenant_only_a_few_turns(fleet, run, clock):
    fleet.publish("quiet*1")
    run(1)
    clock.advance(300)
    fleet.publish("a*90 b*90")
    run(100)
    fleet.publish("quiet*1")
    assert "q" in run(11)


@pytest.mark.parametrize(
    ("by_time", "weight", "is_known"),
    [(False, 1, False), (True, 1, False), (True, 3, False), (True, 0.01, False), (True, 1, True)],
)
def test_equal_tenants_start_in_order_of_arrival(fleet, clock, by_time, weight, is_known):
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=by_time))
    rng, slot, published, starts = Random(1), fleet.slot(), list[str](), []
    names = [f"user{number}-" for number in rng.sample(range(150), 150)]
    for jobs, seconds in (" ".join(f"{name}*1" for name in names if is_known), 0.1), ("old*240", 1):
        fleet.publish(jobs)
        while slot.fetch():
            clock.advance(seconds)
    while len(starts) < len(names):
        for name in names[len(published) : len(starts) + rng.randint(10, 20)]:
            fleet.publish(f"{name}*1:{weight}")
            published.append(name)
        starts.append(slot.fetch()[:-1])
        clock.advance(rng.lognormvariate(-3, 1.8))
    assert starts == published


def test_quiet_tenants_keep_their_head_start_while_they_wait_for_each_other(fleet, run):
    fleet.publish("busy*60")
    run(40)
    fleet.publish(" ".join(f"quiet{number}-*1" for number in range(30)))
    assert run(31) == "q" * 30 + "b"


def test_tenants_that_arrive_before_any_job_has_ended_get_their_first_turns_first(fleet, clock):
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=True))
    slot = fleet.slot()
    fleet.publish("a*9 b*9")
    assert slot.fetch() == "a1"
    fleet.publish("c*9 d*9")
    fleet.classify()
    starts = []
    for _ in range(4):
        clock.advance(0.1)
        starts.append(slot.fetch())
    assert starts[:3] == ["b1", "c1", "d1"]
