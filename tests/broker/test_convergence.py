"""G6: Redis converges on the configuration of the living workers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import QueueOptions, TaskLimit, WorkerInfo
from celery_strategies.broker.operations.queries import get_queue_options
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet
from tests.broker.test_order import HOUR_MS, SINGLE

BY_TIME = replace(FAIR, share_by_time=True)


def declare(fleet: Fleet, worker: str, started_at: int, options: QueueOptions) -> QueueOptions:
    """Send a heartbeat, and return the options that are stored afterwards."""
    fleet.declare(WorkerInfo(worker, started_at=started_at, queues=("jobs",)), options)
    return get_queue_options(fleet.store).get("jobs", QueueOptions())


@pytest.mark.parametrize(
    ("resident", "visitor", "meanwhile"),
    [
        (SINGLE, QueueOptions(), SINGLE),
        (SINGLE, FAIR, SINGLE),
        (FAIR, BY_TIME, BY_TIME),
        (QueueOptions(), SINGLE, SINGLE),
    ],
)
def test_options_are_stable_during_a_visit_and_return_after_it(
    fleet: Fleet, resident, visitor, meanwhile
):
    assert declare(fleet, "resident", 1, resident) == resident
    assert declare(fleet, "visitor", 2, visitor) == meanwhile
    assert declare(fleet, "resident", 1, resident) == meanwhile
    fleet.store.unregister("visitor")
    assert declare(fleet, "resident", 1, resident) == resident


def test_the_heartbeat_that_registers_a_worker_after_a_flush_restores_its_options(fleet: Fleet):
    declare(fleet, "worker", 1, SINGLE)
    fleet.client.flushall()
    assert declare(fleet, "worker", 1, SINGLE) == SINGLE


@pytest.mark.parametrize(("interval_ms", "expected"), [(1, "a2"), (HOUR_MS, None)])
def test_the_rate_of_a_departed_worker_is_read_from_the_code_again(
    fleet: Fleet, interval_ms, expected
):
    fleet.heartbeat("old", queues=["jobs"])
    fleet.publish("a*3")
    old, hourly = fleet.slot(worker="old"), TaskLimit("api", LimitRule(interval_ms=HOUR_MS))
    assert [old.start(hourly), old.start(hourly)] == ["a1", None]
    fleet.store.unregister("old")
    fleet.store.promote_scheduled(["jobs"])
    assert fleet.slot().start(TaskLimit("api", LimitRule(interval_ms=interval_ms))) == expected
