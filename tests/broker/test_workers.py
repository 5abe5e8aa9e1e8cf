"""Workers as Redis sees them: who lives, who leads, who stands by."""

from __future__ import annotations

import pytest

from celery_strategies.broker.keys import Limit, Queue
from tests.broker.fleet import FAIR, Fleet
from tests.support.waiting import wait_until


@pytest.mark.parametrize("tenants", [False, True], ids=["plain", "by tenant"])
def test_a_dead_workers_messages_are_next_in_their_order(fleet: Fleet, tenants: bool) -> None:
    if tenants:
        fleet.store.set_queue("jobs", **FAIR, limits={"*": {"most": 4}})
    fleet.publish("a*8")
    fleet.store.beat("dead")
    slots = [fleet.slot(worker="dead") for _ in range(4)]
    assert [slots[number].fetch() for number in (3, 1, 2, 0)] == ["a1", "a2", "a3", "a4"]
    silent = wait_until(lambda: fleet.store.beat("worker", silent=20).get("dead"))
    fleet.store.beat("dead")
    assert fleet.store.leave("dead", silent) == (-1, 0)  # It has beaten since.
    silent = wait_until(lambda: fleet.store.beat("worker", silent=20).get("dead"))
    assert fleet.store.leave("dead", silent) == (4, 0)
    assert fleet.store.leave("dead", silent) == (-1, 0)
    assert fleet.drain() == "a1 a2 a3 a4 a5 a6 a7 a8"


def test_a_worker_with_many_slots_leaves_in_steps_that_keep_the_order(fleet: Fleet) -> None:
    fleet.publish("a*250")
    fleet.store.beat("large")
    slots = [fleet.slot(worker="large") for _ in range(250)]
    names = [slot.fetch() for slot in slots]
    assert fleet.store.leave("large") == (250, 0)
    assert fleet.drain().split() == names


def test_a_worker_that_nobody_hears_counts_as_dead_sooner(fleet: Fleet) -> None:
    fleet.store.beat("gone")
    fleet.store.beat("listening")
    with fleet.client.pubsub() as listener:
        listener.subscribe(fleet.store.keys.alive("listening"))
        silent = wait_until(lambda: fleet.store.beat("worker", silent=60_000))
    assert list(silent) == ["gone"]


@pytest.mark.parametrize(
    ("stopping", "deaths", "jobs", "expected"),
    [
        (False, 1, None, (0, 1)),
        (False, 2, None, (1, 0)),
        (True, 1, None, (1, 0)),
        (False, None, None, (1, 0)),
        (False, 1, {}, (1, 0)),
        (False, 1, "done", (0, 0)),
        (False, 1, "ran", (0, 1)),
    ],
    ids=[
        *("it killed its worker", "it has killed one", "its worker had been told to end"),
        *("its worker ended", "it had not begun", "it was done", "it ran"),
    ],
)
def test_a_death_counts_against_what_ran(
    fleet: Fleet, stopping: bool, deaths: int, jobs: object, expected: tuple[int, int]
) -> None:
    fleet.publish("a*1")
    fleet.store.beat("w", stopping=stopping)
    slot = fleet.slot(worker="w")
    slot.fetch()
    assert slot.held
    known = {slot.held.tag: jobs} if isinstance(jobs, str) else jobs
    assert fleet.store.leave("w", deaths=deaths, jobs=known) == expected  # type: ignore[arg-type]
    assert fleet.drain() == ("a1" if expected[0] else "")


@pytest.mark.parametrize(("begun", "left"), [(True, ""), (False, "a1")])
def test_a_message_acknowledged_early_comes_back_only_if_it_had_not_begun(
    fleet: Fleet, begun: bool, left: str
) -> None:
    fleet.publish("a*1")
    fleet.store.beat("w")
    held = fleet.store.fetch("w", 1, "", "priority", [Queue("jobs")], early=True)
    assert held
    fleet.store.leave("w", deaths=5, jobs={held.tag: "ran"} if begun else {})
    assert fleet.drain() == left


def test_a_dead_workers_room_is_free_again(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR, limits={"a": {"most": 1}})
    crm = Limit("crm", most=1)
    fleet.publish("a*3")
    fleet.store.beat("w")
    dying, waiting = fleet.slot(worker="w"), fleet.slot()
    assert [dying.start(crm), waiting.start(crm)] == ["a1", None]
    fleet.store.leave("w", deaths=5)
    assert [waiting.start(crm) for _ in range(4)] == ["a1", "a2", "a3", None]


def test_a_queue_with_one_consumer_runs_one_job_at_a_time_in_order(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", single=True)
    fleet.publish("a*5")
    fleet.store.beat("v")
    leader, beside, other = fleet.slot(), fleet.slot(), fleet.slot(worker="v")
    assert [leader.fetch(), beside.fetch(), other.fetch()] == ["a1", None, None]
    assert leader.held
    first = leader.held.term
    assert [leader.fetch(), other.fetch()] == ["a2", None]
    assert leader.held.term == first
    fleet.store.leave("worker")
    assert other.fetch() == "a2"
    assert other.held
    assert first
    assert other.held.term
    assert other.held.term > first


def test_a_lock_goes_on_when_its_holder_no_longer_comes(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", single=True)
    fleet.publish("a*3")
    fleet.store.beat("v")
    leader, other = fleet.slot(), fleet.slot(worker="v")
    leader.fetch()
    leader.end()
    assert other.fetch() is None
    fleet.store.beat("worker", locked=["jobs"])
    assert wait_until(other.fetch) == "a2"


def test_a_queue_is_left_to_living_workers_of_higher_priority(fleet: Fleet) -> None:
    fleet.store.beat("high", priority=10, queues=["jobs"])
    fleet.store.beat("low", queues=["jobs", "other"], polling=100_000)
    fleet.publish("a*9")
    fleet.publish("b*1", "other")
    low, high = fleet.slot("jobs other", worker="low"), fleet.slot(worker="high")
    assert low.fetch() == "a1"  # It looks now and then.
    assert [low.fetch(), low.fetch()] == ["b1", None]
    assert high.fetch() == "a2"
    fleet.store.leave("high")
    fleet.store.beat("low", queues=["jobs", "other"], polling=100_000)
    assert low.fetch() == "a2"


def test_who_stands_by_looks_every_third_interval(fleet: Fleet) -> None:
    fleet.store.beat("high", priority=1, queues=["jobs"])
    fleet.store.beat("low", queues=["jobs"], polling=20)
    fleet.publish("a*2")
    low = fleet.slot(worker="low")
    assert low.fetch() == "a1"
    assert wait_until(low.fetch) == "a2"


def test_workers_of_equal_priority_and_of_other_queues_do_not_matter(fleet: Fleet) -> None:
    fleet.store.beat("same", priority=5, queues=["jobs"])
    fleet.store.beat("elsewhere", priority=9, queues=["other"])
    fleet.store.beat("me", priority=5, queues=["jobs"], polling=100_000)
    fleet.publish("a*3")
    slot = fleet.slot(worker="me")
    assert [slot.fetch(), slot.fetch(), slot.fetch()] == ["a1", "a2", "a3"]


def test_roll_back_is_refused_while_a_worker_reads_the_queue(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR)
    fleet.publish("a*5 b*2")
    fleet.store.beat("reader", queues=["jobs"])
    fleet.assign()
    assert fleet.store.rollback("jobs") == -1
    fleet.store.leave("reader")
    fleet.store.set_queue("jobs", tenant=None, weight=None, limits=None)
    assert [fleet.store.rollback("jobs", 3) for _ in range(4)] == [3, 3, 1, 0]
    assert fleet.drain() == "a1 b1 a2 b2 a3 a4 a5"


def test_counts_are_right_after_a_look(fleet: Fleet) -> None:
    fleet.store.set_queue("jobs", **FAIR, limits={"a": {"most": 1}})
    crm = Limit("crm", most=1)
    fleet.publish("a*3")
    slot, other = fleet.slot(), fleet.slot()
    assert slot.start(crm) == "a1"
    counts = fleet.client.hgetall("strategies:running")
    fleet.client.hset("strategies:running", mapping=dict.fromkeys(counts, 7))
    slot.end()
    assert other.start(crm) is None
    assert fleet.store.recount(1) == 2
    assert other.start(crm) == "a2"
    assert fleet.client.hgetall("strategies:running") == counts
