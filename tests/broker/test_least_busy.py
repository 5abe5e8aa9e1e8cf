"""Queues of the same rank share slots as tenants do."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import (
    INDEFINITELY,
    QueueOptions,
    WorkerInfo,
    get_broadcast_queue,
)
from celery_strategies.broker.models.ids import Target
from celery_strategies.contrib.resumable.models import Competition
from celery_strategies.contrib.resumable.store import save_checkpoint
from celery_strategies.strategies import STRATEGIES
from tests.broker.fleet import FAIR, KEYS, SETTLEMENTS, Fleet, Slot
from tests.support.clock import Clock

QUEUES = "mail exports"
BY_TIME = replace(FAIR, share_by_time=True)
with_and_without_tenants = pytest.mark.parametrize(
    "options", [FAIR, QueueOptions()], ids=["fair", "plain"]
)


def start_worker(fleet: Fleet, count: int, options=FAIR, strategy="least_busy") -> list[Slot]:
    fleet.declare(WorkerInfo("worker", queues=tuple(QUEUES.split()), slots=count), options, options)
    return [fleet.slot(QUEUES, strategy) for _ in range(count)]


def fetch(slots: list[Slot]) -> str:
    return "".join((slot.fetch() or ".")[0] for slot in slots)


def find_yield(slot: Slot) -> str | None:
    """Return the queue for which a slot's job must yield."""
    assert slot.held
    competition = Competition(1, slot.queues, slot.strategy, ranks=slot.ranks)
    return save_checkpoint(slot.store, slot.held.tag, 1, "id", None, competition)[1]


@with_and_without_tenants
def test_short_jobs_keep_the_slot_that_a_long_job_of_another_queue_has_left(fleet, options):
    slots = start_worker(fleet, 4, options)
    fleet.publish("hog*9", "exports")
    assert fetch(slots) == "hhhh"
    fleet.publish("a*4", "mail")
    assert fetch(slots[:1] * 5) == "aaaah"


@with_and_without_tenants
def test_a_shared_worker_helps_the_queue_that_has_no_workers_of_its_own(fleet, options):
    slots = start_worker(fleet, 4, options)
    fleet.heartbeat("mailer")
    fleet.publish("m*9", "mail")
    assert fetch(slots[3:]) == "m"
    fleet.publish("e*9", "exports")
    assert fetch([fleet.slot("mail", "least_busy", "mailer") for _ in range(3)]) == "mmm"
    assert fetch(slots[:3]) == "eee"


def test_a_less_busy_queue_does_not_upset_the_turns_of_the_others(fleet):
    slots, starts = [fleet.slot("a b c", "least_busy") for _ in range(3)], ""
    for queue in "ab":
        fleet.publish(f"{queue}*9", queue)
    assert fetch(slots[:2]) == "ab"
    for _ in range(4):
        fleet.publish("c*1", "c")
        starts += fetch(slots[2:] * 2)
    assert starts == "cacbcacb"


@pytest.mark.parametrize("settle", SETTLEMENTS)
def test_a_job_without_a_tenant_stops_counting_however_it_ends(fleet, settle):
    [slot] = start_worker(fleet, 1, QueueOptions())
    fleet.publish("-*1", "mail")
    slot.fetch()
    assert fleet.client.zcard(KEYS.running) == 1
    SETTLEMENTS[settle](fleet.store, slot.pop_tag())
    assert not fleet.client.exists(KEYS.running)


@with_and_without_tenants
@pytest.mark.parametrize(("mails", "expected"), [(0, "mail"), (1, "mail"), (2, None), (3, None)])
def test_a_job_yields_only_for_a_less_busy_queue(fleet, options, mails, expected):
    slots = start_worker(fleet, 4, options)
    fleet.publish(f"hog*{4 - mails}", "exports")
    fetch(slots)
    fleet.publish("a*1 b*1 c*1 d*1", "mail")
    fetch(slots[4 - mails :])
    assert find_yield(slots[0]) == expected


def test_the_slot_goes_to_the_queue_for_which_its_job_has_yielded(fleet):
    [slot] = start_worker(fleet, 1)
    for queue in QUEUES.split():
        fleet.publish("a*1", queue)
    fetched = fleet.store.fetch("worker", 0, slot.queues, "least_busy", preferred_queue="exports")
    assert fetched.queue == "exports"


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("slot_count", [2, 4])
@pytest.mark.parametrize("where", [("mail", 5), ("exports", 0), ("exports", 5)], ids=str)
def test_no_job_yields_to_a_tenant_that_holds_as_many_slots(
    fleet, clock, strategy, slot_count, where
):
    slots = start_worker(fleet, slot_count, FAIR, strategy)
    fleet.publish("minnow*1", "exports", 5)
    fetch(slots[:1])
    fleet.publish(f"whale*{slot_count - 1}", "mail")
    assert set(fetch(slots[1:])) == {"w"}
    fleet.publish("whale*5", *where)
    for _ in range(3):
        clock.advance(1)
        assert find_yield(slots[0]) is None


def test_a_shared_worker_serves_a_queue_whose_own_workers_are_full(fleet):
    slots = start_worker(fleet, 4)
    fleet.heartbeat("exporter")
    fleet.publish("hog*4", "exports")
    fleet.publish("hog*9", "mail")
    fetch([fleet.slot("exports", "least_busy", "exporter") for _ in range(4)] + slots)
    fleet.publish("a*1", "exports")
    assert fetch(slots[:1]) == "a"


@pytest.mark.parametrize(("others", "expected"), [(2, "mail"), (3, "hooks")])
def test_the_waiting_job_of_a_busy_tenant_does_not_stop_all_yields(fleet, others, expected):
    queues = ("mail", "hooks", "exports", "scans")
    fleet.declare(WorkerInfo("worker", queues=queues, slots=2 + others), *[FAIR] * 4)
    slots = [fleet.slot(" ".join(queues), "least_busy") for _ in range(2 + others)]
    fleet.publish("a*2", "exports")
    fleet.publish(f"b*{others}", "scans")
    assert fetch(slots)[0] == "a"
    fleet.publish("b*1", "mail")
    fleet.publish("light*1", "hooks")
    assert find_yield(slots[0]) == expected


def turn_over(slots: list[Slot], clock: Clock, seconds: float, count: int) -> str:
    """End the jobs of some slots in turn, one every so many seconds, and return what the slots start."""
    starts = ""
    for number in range(count):
        clock.advance(seconds)
        starts += fetch([slots[number % len(slots)]])
    return starts


FAN_OUT = " ".join(f"bulk{number}-*1" for number in range(60))


@pytest.mark.parametrize("by_time", [False, True], ids=["by jobs", "by time"])
@pytest.mark.parametrize("backlog", ["bulk*60", FAN_OUT], ids=["flood", "fan-out"])
@pytest.mark.parametrize("free", [1, 3])
@pytest.mark.parametrize("tenant", ["quiet", "-"])
def test_long_jobs_do_not_shut_their_queue_out(fleet, clock, by_time, backlog, free, tenant):
    slots = start_worker(fleet, 3 + free, replace(FAIR, share_by_time=by_time))
    fleet.publish("x*1 y*1 z*1" if tenant == "quiet" else "-*3", "mail")
    fetch(slots[:3])
    fleet.publish(backlog, "exports")
    assert set(turn_over(slots[3:], clock, 0.1, 12)) == {"b"}
    fleet.publish(f"{tenant}*1", "mail")
    assert turn_over(slots[3:], clock, 0.1, 2) == f"{tenant[0]}b"


def test_long_jobs_do_not_shut_out_a_queue_without_tenants(fleet, clock):
    slots = start_worker(fleet, 4, QueueOptions())
    fleet.publish("long*3", "mail")
    fetch(slots[:3])
    fleet.publish("bulk*60", "exports")
    fleet.publish("short*9", "mail")
    assert turn_over(slots[3:], clock, 0.3, 9) == "bbbsbsbsb"


def test_short_jobs_keep_a_slot_that_they_have_borrowed(fleet, clock):
    slots = start_worker(fleet, 8)
    fleet.publish("w*1 x*1 y*1 z*1", "mail")
    fetch(slots[:4])
    fleet.publish("bulk*9", "exports")
    fetch(slots[4:])
    clock.advance(60)
    fleet.publish("quiet*4", "mail")
    assert turn_over(slots[7:], clock, 0.1, 5) == "qqqqb"


@pytest.mark.parametrize(("own", "expected"), [(2, "a"), (3, "b")])
def test_a_tenants_own_jobs_count_against_it(fleet, clock, own, expected):
    slots = start_worker(fleet, 9)
    fleet.publish(f"a*{own} x*{6 - own}", "mail")
    fetch(slots[:6])
    fleet.publish("bulk*9", "exports")
    fetch(slots[6:])
    fleet.publish("a*1", "mail")
    assert turn_over(slots[8:], clock, 60, 1) == expected


@pytest.mark.parametrize(("slot_count", "expected"), [(1, "bbbb"), (3, "hbbbbb")])
def test_a_shared_worker_lends_one_of_several_slots_to_a_tenant_that_fills_other_workers(
    fleet, clock, slot_count, expected
):
    slots = start_worker(fleet, slot_count)
    fleet.heartbeat("mailer")
    fleet.publish("hog*9", "mail")
    fetch([fleet.slot("mail", "least_busy", "mailer") for _ in range(4)])
    fleet.publish("bulk*9", "exports")
    assert fetch(slots) + turn_over(slots[-1:], clock, 2, 3) == expected


def test_one_long_job_that_has_ended_does_not_slow_down_all_new_tenants(fleet, clock):
    slots = start_worker(fleet, 5)
    fleet.publish("early*1 w*1 x*1 y*1 z*1", "mail")
    fetch(slots)
    fleet.publish("bulk*60", "exports")
    assert turn_over(slots[:1], clock, 0.1, 1) + turn_over(slots[1:2], clock, 80, 1) == "bb"
    fleet.publish("new1-*1 new2-*1 new3-*1", "mail")
    assert turn_over(slots[:1], clock, 0.1, 5) == "nbnbn"


@pytest.mark.parametrize(
    ("options", "jobs", "expected"),
    [
        (BY_TIME, "q*1 x*1 y*1 z*1", 5),
        (BY_TIME, "-*4", 5),
        (QueueOptions(), "-*4", 5),
        (FAIR, "q*1 x*1 y*1 z*1", 0),
        (FAIR, "-*4", 0),
    ],
)
def test_the_end_of_one_long_job_slows_a_queue_only_when_sharing_by_jobs(
    fleet, clock, options, jobs, expected
):
    slots = start_worker(fleet, 4, options)
    tenant = jobs[0]
    fleet.publish(jobs, "mail")
    fetch(slots)
    fleet.publish("bulk*60", "exports")
    assert turn_over(slots[:1], clock, 0.01, 1) == "b"
    clock.advance(600)
    fleet.publish(f"{tenant}*1", "mail")
    assert fetch([slots[0], slots[0], slots[1]]) == f"{tenant}bb"
    fleet.publish(f"{tenant}*5", "mail")
    assert turn_over(slots[:2], clock, 0.1, 20).count(tenant) == expected


def test_the_short_jobs_of_tenants_do_not_hide_a_flood_of_long_jobs_without_one(fleet, clock):
    slots = start_worker(fleet, 3, BY_TIME)
    fleet.publish("-*9", "exports")
    fetch(slots)
    assert turn_over(slots[:2], clock, 60, 2) == "--"
    fleet.publish("quiet*1", "exports")
    assert fetch(slots[2:]) == "q"
    fleet.publish("a*9", "mail")
    assert turn_over(slots[2:], clock, 0.1, 9) == "a" * 9


@pytest.mark.parametrize("has_run_short_jobs", [False, True])
def test_a_fan_out_of_long_jobs_leaves_short_jobs_the_slot_that_it_has_freed(
    fleet, clock, has_run_short_jobs
):
    slots = start_worker(fleet, 4)
    if has_run_short_jobs:
        fleet.publish(FAN_OUT, "exports")
        assert turn_over(slots[:1], clock, 0.01, 61).endswith("b.")
    fleet.publish(FAN_OUT, "exports")
    fetch(slots)
    assert turn_over(slots[:1], clock, 60, 1) == "b"
    fleet.publish("a*20", "mail")
    assert turn_over(slots[1:2], clock, 0.1, 21) == "a" * 20 + "b"


@with_and_without_tenants
def test_a_flood_of_long_jobs_without_a_tenant_does_not_borrow_every_slot(fleet, clock, options):
    slots = start_worker(fleet, 4, options)
    fleet.publish("-*9", "exports")
    fleet.publish("a*40", "mail")
    assert fetch(slots) == "a-a-"
    assert turn_over(slots[:1], clock, 2, 2) == "a-"
    assert turn_over(slots[2:3], clock, 2, 20) == "a" * 20


def test_a_tenant_that_waits_for_its_limit_borrows_no_slot_for_another(fleet, clock):
    slots = start_worker(fleet, 4)
    fleet.publish("hog*9", "exports")
    fetch(slots[:3])
    fleet.publish("a*9", "mail")
    fleet.store.pause(Target(tenant="paused").pause_id, INDEFINITELY)
    fleet.publish("paused*1", "exports")
    assert turn_over(slots[3:], clock, 2, 5) == "aaaaa"


def test_a_job_yields_for_a_busier_queue_that_has_stalled(fleet, clock):
    slots = start_worker(fleet, 5)
    fleet.publish("x*1 y*1 z*1", "mail")
    fetch(slots[:3])
    fleet.publish("hog*9", "exports")
    fetch(slots[3:])
    fleet.publish("quiet*1", "mail")
    clock.advance(0.9)
    assert find_yield(slots[4]) is None
    clock.advance(0.2)
    assert find_yield(slots[4]) == "mail"


def start_ranked_worker(fleet: Fleet, count: int, options=FAIR, **ranks: int) -> list[Slot]:
    """Start a worker with the queues alerts, mail and exports."""
    queues = f"alerts {QUEUES}"
    fleet.declare(WorkerInfo("worker", queues=tuple(queues.split()), slots=count), *[options] * 3)
    slots = [fleet.slot(queues, "least_busy") for _ in range(count)]
    for slot in slots:
        slot.ranks = ranks
    return slots


@with_and_without_tenants
@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ({}, "ameameame"),
        ({"other": 1}, "ameameame"),
        ({"alerts": 1}, "aaamememe"),
        ({"alerts": 1, "mail": 1}, "amamameee"),
        ({"alerts": -5, "mail": 0}, "aaammmeee"),
        ({"alerts": 7, "mail": 7, "exports": 7}, "ameameame"),
    ],
    ids=str,
)
def test_a_lower_rank_goes_first_and_equal_ranks_share(fleet, options, ranks, expected):
    slots = start_ranked_worker(fleet, 9, options, **ranks)
    for queue in ("alerts", "mail", "exports"):
        fleet.publish(f"{queue}*3", queue)
    assert fetch(slots) == expected


def test_queues_share_the_slots_as_if_those_of_other_ranks_did_not_exist(fleet, clock):
    """An idle queue that has had the last turn would let ``mail`` borrow the free slot, if its rank were the same."""
    slots = start_ranked_worker(fleet, 4, alerts=1)
    fleet.publish("bulk*1", "exports")
    fetch(slots[:1])
    fleet.publish("x*1 y*1", "mail")
    fetch(slots[1:3])
    fleet.publish("alert*1", "alerts")
    assert fetch(slots[3:]) == "a"
    clock.advance(60)
    fleet.publish("bulk*1", "exports")
    fleet.publish("quiet*1", "mail")
    assert fetch(slots[3:]) == "b"


def test_no_ranked_queue_starves_the_broadcasts(fleet):
    [slot] = start_ranked_worker(fleet, 1, alerts=1)
    broadcasts = get_broadcast_queue("worker")
    slot.queues = (broadcasts, *slot.queues)
    fleet.publish("alert*3", "alerts")
    fleet.publish("broadcast*2", broadcasts.name)
    assert fetch([slot] * 5) == "babaa"


@with_and_without_tenants
@pytest.mark.parametrize(("ranks", "expected"), [({}, None), ({"alerts": 1}, "alerts")], ids=str)
def test_a_job_yields_for_a_lower_rank_however_busy_that_is(fleet, options, ranks, expected):
    slots = start_ranked_worker(fleet, 3, options, **ranks)
    fleet.publish("hog*1", "exports")
    fetch(slots[:1])
    fleet.publish("a*1 b*1 c*1", "alerts")
    fetch(slots[1:])
    assert find_yield(slots[0]) == expected


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [({"alerts": 1}, "exports"), ({"alerts": 1, "mail": 2}, None)],
    ids=["same rank", "higher rank"],
)
def test_a_job_yields_for_a_less_busy_queue_only_within_its_rank(fleet, ranks, expected):
    slots = start_ranked_worker(fleet, 3, **ranks)
    fleet.publish("hog*3", "mail")
    fetch(slots)
    fleet.publish("a*1", "exports")
    assert find_yield(slots[0]) == expected


def test_a_lower_rank_also_goes_before_the_queue_for_which_a_job_has_yielded(fleet):
    slots = start_ranked_worker(fleet, 2, alerts=1)
    for queue in ("alerts", "mail", "exports"):
        fleet.publish("a*1", queue)
    fetched = [
        fleet.store.fetch(
            "worker",
            slot.index,
            slot.queues,
            "least_busy",
            ranks=slot.ranks,
            preferred_queue="exports",
        )
        for slot in slots
    ]
    assert [reservation.queue for reservation in fetched] == ["alerts", "exports"]
