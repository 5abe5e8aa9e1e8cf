"""Cases of checkpoints that the model test rarely draws. See also ``tests/contrib/resumable/test_checkpoints.py``."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import (
    LimitId,
    QueueOptions,
    QueueSpec,
    RequeueReason,
    WorkerInfo,
    encode_properties,
)
from celery_strategies.contrib.resumable.models import Checkpoint, Competition, Verdict
from celery_strategies.contrib.resumable.store import save_checkpoint, yield_job
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet


@pytest.mark.parametrize(
    ("concurrency", "expected"), [(2, Verdict.YIELD), (1, Verdict.CONTINUE), (0, Verdict.CONTINUE)]
)
def test_a_job_yields_only_if_that_makes_room_in_the_limit_of_its_queue(
    fleet: Fleet, concurrency, expected
):
    options = replace(FAIR, queue_limit=LimitRule(2))
    fleet.declare(WorkerInfo("worker", queues=("jobs",), slots=2), options)
    fleet.publish("a*2")
    assert fleet.fetch(2) == "a1 a2"
    fleet.publish("b*1")
    fleet.store.override_limit(LimitId.for_queue("jobs"), LimitRule(concurrency))
    held, competition = fleet.slots["a1"].held, Competition(1, [QueueSpec("jobs")])
    assert held
    assert save_checkpoint(fleet.store, held.tag, 1, "a1", None, competition)[0] is expected


def test_a_job_that_saves_a_new_state_before_each_crash_is_still_poison(fleet: Fleet):
    fleet.publish("a*1")
    slot = fleet.slot()
    for state in "123":
        assert slot.fetch() == "a1"
        assert slot.held
        properties = encode_properties({"properties": {}}, **Checkpoint(state).as_properties())
        save_checkpoint(fleet.store, slot.held.tag, 1, "a1", properties)
        slot.requeue(RequeueReason.CRASHED, max_deliveries=3)
    assert slot.fetch() is None
    assert fleet.retry_failed_jobs() == 1


@pytest.mark.parametrize("options", [QueueOptions(), FAIR], ids=["plain", "fair"])
def test_a_yield_clears_the_crashes_of_a_job(fleet: Fleet, options):
    fleet.store.set_queue_options("jobs", options)
    fleet.publish("a*1")
    slot, properties = (
        fleet.slot(),
        encode_properties({"properties": {}}, **Checkpoint("1").as_properties()),
    )
    for _ in range(3):
        assert slot.fetch() == "a1"
        slot.requeue(RequeueReason.CRASHED, max_deliveries=2)
        assert slot.fetch() == "a1"
        assert yield_job(fleet.store, slot.pop_tag(), properties)
