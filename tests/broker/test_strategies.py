"""The order of queues under each strategy, and of priorities within a queue."""

from __future__ import annotations

from dataclasses import replace

import pytest
from kombu.utils.scheduling import round_robin_cycle

from celery_strategies.broker.models import QueueSpec
from celery_strategies.broker.models.ids import Target
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import STRATEGIES
from tests.broker.fleet import FAIR, Fleet


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
@pytest.mark.parametrize(
    ("strategy", "queues", "expected"),
    [
        ("priority", "alerts reports emails", "a1 a2 r1 e1 e2 e3"),
        ("round_robin", "alerts reports emails", "a1 r1 e1 a2 e2 e3"),
        ("round_robin", "emails reports alerts", "e1 r1 a1 e2 a2 e3"),
        ("max_len", "alerts reports emails", "e1 a1 e2 a2 r1 e3"),
        ("min_len", "alerts reports emails", "r1 a1 a2 e1 e2 e3"),
    ],
)
def test_a_strategy_picks_the_queue(
    fleet: Fleet, strategy: str, queues: str, expected: str, tenants: bool
) -> None:
    if tenants:
        for queue in queues.split():
            fleet.store.set_queue_options(queue, FAIR)
    fleet.publish("e*3", "emails")
    fleet.publish("a*2", "alerts")
    fleet.publish("r*1", "reports")
    assert fleet.drain(queues, strategy) == expected


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_empty_queues_yield_nothing(fleet: Fleet, strategy: str) -> None:
    assert fleet.drain("alerts reports", strategy) == ""
    assert fleet.slot("", strategy).fetch() is None


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_queue_in_which_nothing_may_run_is_skipped(fleet: Fleet, strategy: str) -> None:
    fleet.store.set_queue_options("full", replace(FAIR, tenant_limits={"a": LimitRule(0)}))
    fleet.publish("a*2", "full")
    fleet.publish("b*1", "jobs")
    assert fleet.drain("full jobs", strategy) == "b1"
    fleet.publish("c*3", "jobs")
    assert fleet.drain("jobs full", strategy) == "c1 c2 c3"


@pytest.mark.parametrize(("strategy", "expected"), [("max_len", "d1"), ("min_len", "c1")])
def test_the_lengths_of_queues_decide(fleet: Fleet, strategy: str, expected: str) -> None:
    for queue, length in {"a": 3, "b": 5, "c": 2, "d": 7}.items():
        fleet.publish(f"{queue}*{length}", queue)
    assert fleet.slot("empty a b c d", strategy).fetch() == expected


def test_a_length_counts_classified_and_new_jobs(fleet: Fleet) -> None:
    fleet.store.set_queue_options("fair", FAIR)
    fleet.publish("a*2", "fair")
    fleet.classify("fair")
    fleet.publish("b*2", "fair", priority=9)
    fleet.publish("c*3", "jobs")
    assert fleet.drain("jobs fair", "max_len") == "a1 c1 a2 c2 b1 c3 b2"


def test_round_robin_skips_empty_queues(fleet: Fleet) -> None:
    slot = fleet.slot("a b c d e", "round_robin")
    assert slot.fetch() is None
    fleet.publish("d*1000", "d")
    fleet.publish("e*1", "e")
    assert [slot.fetch(), slot.fetch()] == ["d1", "e1"]


def test_the_slots_of_a_worker_share_one_round_robin_position(fleet: Fleet) -> None:
    fleet.publish("a*4", "a")
    fleet.publish("b*4", "b")
    slots = [fleet.slot("a b", "round_robin") for _ in range(4)]
    assert [slot.fetch() for slot in slots] == ["a1", "b1", "a2", "b2"]


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
def test_urgent_jobs_go_first_within_their_queue(fleet: Fleet, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue_options("jobs", FAIR)
    for priority in (9, 3, 0, 1):
        fleet.publish(f"p{priority}-*2", "jobs", priority)
    fleet.publish("other*1", "other")
    expected = "p0-1 p0-2 p1-1 p1-2 p3-1 p3-2 p9-1 p9-2"
    assert fleet.drain("jobs other") == f"{expected} other1"


def test_a_requeued_job_keeps_its_priority(fleet: Fleet) -> None:
    fleet.publish("later*1", priority=2)
    assert fleet.fetch() == "later1"
    fleet.publish("urgent*1", priority=1)
    fleet.slots["later1"].requeue()
    assert fleet.drain() == "urgent1 later1"


def test_a_slot_reads_only_the_priorities_of_its_steps(fleet: Fleet) -> None:
    fleet.publish("a*1", priority=3)
    fleet.publish("b*1", priority=4)
    slot = fleet.slot()
    slot.queues = [QueueSpec("jobs", (0, 3, 6, 9))]
    assert [slot.fetch(), slot.fetch()] == ["a1", None]


def drain_across_queues(fleet: Fleet, queues: str, strategy: str = "priority") -> str:
    slot = fleet.slot(queues, strategy)
    slot.priority_across_queues = True
    return " ".join(iter(slot.fetch, None))


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        ("priority", "u1 m1 m2 m3 h1 h2 l1"),
        ("round_robin", "u1 m1 h1 m2 h2 m3 l1"),
        ("max_len", "u1 m1 m2 m3 h1 h2 l1"),
        ("min_len", "u1 h1 h2 m1 m2 m3 l1"),
    ],
)
def test_across_queues_the_strategy_chooses_only_among_equal_priorities(
    fleet: Fleet, strategy: str, expected: str, tenants: bool
) -> None:
    if tenants:
        for queue in ("mail", "hooks"):
            fleet.store.set_queue_options(queue, FAIR)
    fleet.publish("l*1", "mail", 9)
    fleet.publish("m*3", "mail", 3)
    fleet.publish("h*2", "hooks", 3)
    fleet.publish("u*1", "hooks", 0)
    assert drain_across_queues(fleet, "mail hooks", strategy) == expected


def test_across_queues_an_urgent_job_that_must_wait_promotes_no_other_job_of_its_queue(
    fleet: Fleet,
) -> None:
    fleet.store.set_queue_options("mail", replace(FAIR, tenant_limits={"u": LimitRule(1)}))
    fleet.publish("u*2", "mail", 0)
    fleet.publish("l*1", "mail", 9)
    fleet.publish("h*1", "hooks", 3)
    assert fleet.fetch(1, "mail") == "u1"
    assert drain_across_queues(fleet, "mail hooks") == "h1 l1"


def test_across_queues_no_lower_priority_overtakes_the_tenants_that_a_fetch_has_not_reached(
    fleet: Fleet,
) -> None:
    fleet.store.set_queue_options("mail", FAIR)
    paused = [f"p{number:03}" for number in range(150)]
    fleet.publish(" ".join(f"{name}*1" for name in [*paused, "u"]), "mail", 0)
    fleet.classify("mail")
    for name in paused:
        fleet.store.pause(Target(queue="mail", tenant=name).pause_id, 2e12)
    fleet.publish("h*1", "hooks", 3)
    slot = fleet.slot("mail hooks")
    slot.priority_across_queues = True
    assert [slot.fetch() for _ in range(3)] == [None, "u1", "h1"]


@pytest.mark.parametrize("count", [3, 20])
def test_across_queues_the_turns_are_kombus_and_urgent_jobs_starve_no_third_queue(
    fleet: Fleet, count: int
) -> None:
    queues = [f"q{chr(ord('a') + number)}" for number in range(count)]
    slot, cycle = fleet.slot(" ".join(queues), "round_robin"), round_robin_cycle(list(queues))
    slot.priority_across_queues = True
    for queue in queues[:-1]:
        fleet.publish(f"{queue}*2", queue, 3)
    for number in range(2 * count - 2):
        expected = next(queue for queue in cycle.items if queue != queues[-1])
        assert slot.fetch() == f"{cycle.rotate(expected)}{1 + number // (count - 1)}"
        fleet.publish("urgent*1", cycle.rotate(queues[-1]), 0)
        assert slot.fetch().startswith("urgent")


def test_across_queues_the_turns_outlast_a_change_of_the_workers_queues(fleet: Fleet) -> None:
    for queue in "abc":
        fleet.publish(f"{queue}*3", queue)
    slot = fleet.slot("a b c", "round_robin")
    slot.priority_across_queues = True
    queues, fetched = slot.queues, [slot.fetch()]
    for count in (2, 3):
        slot.queues = queues[:count]
        fetched += [slot.fetch() for _ in range(count)]
    assert fetched == ["a1", "b1", "a2", "c1", "b2", "a3"]


@pytest.mark.parametrize("strategy", ["priority", "round_robin", "max_len", "least_busy"])
def test_empty_queues_add_no_commands_to_a_fetch(fleet: Fleet, strategy):
    def count_commands(queue_count):
        queues = [f"q{number}" for number in range(queue_count)]
        for queue in queues:
            fleet.store.set_queue_options(queue, FAIR)
        slot = fleet.slot(" ".join(queues), strategy)
        fleet.publish("a*5", queues[-1])
        slot.fetch()
        before = fleet.client.info("stats")["total_commands_processed"]
        assert len(list(iter(slot.fetch, None))) == 4
        return fleet.client.info("stats")["total_commands_processed"] - before

    assert count_commands(2) + 5 >= count_commands(15)


@pytest.mark.parametrize("strategy", ["priority", "round_robin", "max_len", "least_busy"])
@pytest.mark.parametrize("size", [0, -3, 10**6])
def test_a_wrong_counter_hides_no_job(fleet: Fleet, strategy, size):
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*2")
    fleet.classify()
    fleet.publish("a*1")
    fleet.client.hset(fleet.store.keys.state("jobs"), "size", size)
    assert fleet.drain("empty jobs other", strategy) == "a1 a2 a3"
