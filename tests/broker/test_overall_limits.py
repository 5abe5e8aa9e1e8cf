"""A tenant's overall limit counts its jobs in all queues."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from celery_strategies.broker.models import (
    INDEFINITELY,
    LimitId,
    QueueOptions,
    TaskLimit,
    WorkerInfo,
)
from celery_strategies.broker.models.ids import Target
from celery_strategies.contrib.resumable.models import Verdict
from celery_strategies.contrib.resumable.store import save_checkpoint, yield_job
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet

QUEUES = ("jobs", "mail", "exports")


def fill(fleet: Fleet, rule: LimitRule | None = None) -> None:
    """Give a tenant the jobs a1 to a9, a10 to a18 and a19 to a27, in three queues of a worker with 4 slots."""
    options = replace(FAIR, tenant_default_limit=rule)
    fleet.declare(WorkerInfo("worker", queues=QUEUES, slots=4), *[options] * 3)
    for queue in QUEUES:
        fleet.publish("a*9", queue)


def fetch_each(fleet: Fleet) -> str:
    return " ".join(fleet.fetch(1, queue) for queue in QUEUES)


@pytest.mark.parametrize("source", ["settings", "a", "*"])
@pytest.mark.parametrize(
    "rule", [LimitRule(2), LimitRule(percent=50), LimitRule(interval_ms=60_000, burst=2)]
)
def test_a_limit_counts_all_queues(fleet, rule, source):
    fill(fleet, rule if source == "settings" else None)
    if source != "settings":
        fleet.store.override_limit(LimitId.for_selection(None, source), rule)
    assert fetch_each(fleet) == "a1 a10 ."


def test_a_limit_in_one_queue_applies_as_well(fleet):
    fill(fleet, LimitRule(3))
    fleet.store.override_limit(LimitId.for_tenant("jobs", "a"), LimitRule(1))
    assert fleet.fetch(4, "jobs mail") == "a1 a10 a11 ."


def test_a_percentage_holds_for_the_workers_with_tenants_and_for_each_queue(fleet):
    fill(fleet, half := LimitRule(percent=50))
    fleet.declare(
        WorkerInfo("mailer", queues=("mail",), slots=4), replace(FAIR, tenant_default_limit=half)
    )
    fleet.declare(WorkerInfo("other", queues=("plain",), slots=40), QueueOptions())
    assert fleet.fetch(5, "jobs mail") == "a1 a2 a10 a11 ."


def test_the_queues_of_a_tenant_at_its_limit_follow_the_strategy_on_a_full_worker(fleet):
    fill(fleet, LimitRule(1))
    fleet.heartbeat("worker", queues=QUEUES, slots=0)
    slot, starts = fleet.slot(" ".join(QUEUES), "least_busy"), Counter[str]()
    for _ in range(9):
        assert slot.fetch()
        assert fetch_each(fleet) == ". . ."
        starts[slot.held.queue] += 1
    assert starts == dict.fromkeys(QUEUES, 3)


@pytest.mark.parametrize("queues", [QUEUES, [" ".join(QUEUES)] * 2], ids=["dedicated", "ranked"])
def test_the_queues_of_a_tenant_at_its_limit_take_turns_if_they_have_free_slots(fleet, queues):
    fill(fleet, LimitRule(1))
    slots, starts = [fleet.slot(each) for each in queues], Counter[str]()
    while starts.total() < 9:
        for slot in slots:
            if slot.fetch():
                starts[slot.held.queue] += 1
    assert min(starts[queue] for queue in QUEUES) >= 2


def test_a_tenant_keeps_no_permit_for_a_queue_without_a_free_slot(fleet):
    fill(fleet, LimitRule(1))
    assert fetch_each(fleet) == "a1 . ."
    fleet.publish("b*1 c*1 d*1", "mail")
    assert fleet.fetch(3, "mail") == "b1 c1 d1"
    fleet.declare(
        WorkerInfo("worker", queues=QUEUES, slots=3),
        *[replace(FAIR, tenant_default_limit=LimitRule(1))] * 3,
    )
    assert fleet.slots["a1"].fetch() == "a2"


def test_a_free_slot_that_does_not_fetch_delays_a_tenant_once_and_briefly(fleet, clock):
    fill(fleet, LimitRule(1))
    assert [fleet.fetch(), fleet.fetch(1, "mail")] == ["a1", "."]
    slot = fleet.slots["a1"]
    assert slot.fetch() is None
    clock.advance(0.11)
    fleet.store.promote_scheduled(["jobs"])
    assert [slot.fetch(), slot.fetch()] == ["a2", "a3"]


@pytest.mark.parametrize("queue", [None, "jobs"])
@pytest.mark.parametrize(("change", "expected"), [("a", 2), ("*", 2), ("pause", 3), ("deploy", 0)])
def test_resumable_jobs_yield_until_an_operators_rule_holds(fleet, queue, change, expected):
    fill(fleet)
    assert fleet.fetch(3) == "a1 a2 a3"
    if change == "pause":
        fleet.store.pause(Target(queue=queue, tenant="a").pause_id, INDEFINITELY)
    elif change == "deploy":
        fill(fleet, LimitRule(1))
    else:
        fleet.store.override_limit(LimitId.for_selection(queue, change), LimitRule(1))
    yields = 0
    for name, slot in fleet.slots.items():
        tag, message = slot.held.tag, slot.held.message
        assert (
            save_checkpoint(fleet.store, tag, 1, name, message, None, False)[0] is Verdict.CONTINUE
        )
        if save_checkpoint(fleet.store, tag, 2, name, message, None, True)[0] is Verdict.YIELD:
            yields += yield_job(fleet.store, tag, message)
    assert yields == expected


@pytest.mark.parametrize(
    ("name", "expected"), [("export", Verdict.CONTINUE), ("export[a]", Verdict.YIELD)]
)
def test_the_job_of_a_paused_tenant_finishes_if_it_would_keep_a_shared_limit(fleet, name, expected):
    fill(fleet)
    slot = fleet.slot()
    slot.start(TaskLimit(name, LimitRule(2)))
    fleet.store.pause(Target(tenant="a").pause_id, INDEFINITELY)
    assert save_checkpoint(fleet.store, slot.held.tag, 1, "a1", slot.held.message)[0] is expected
