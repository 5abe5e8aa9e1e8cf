"""Beside stock workers, ours leave the backlog in Kombu's lists."""

from __future__ import annotations

import pytest

from celery_strategies.broker.models import TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import KEYS

RATE_LIMIT = TaskLimit("rate", LimitRule(None, 1000), per_worker=True)


@pytest.fixture(autouse=True)
def _two_slots_and_a_stock_worker(fleet):
    fleet.heartbeat("worker", queues=("jobs",), slots=2)
    fleet.client.zadd(KEYS.unacked_index, {"a-tag-of-kombu": 1})
    fleet.publish("-*30")


def test_a_rate_limit_sets_aside_four_jobs_for_each_slot_until_the_stock_worker_has_left(
    fleet, clock
):
    slot = fleet.slot()
    for number in range(1, 4):
        assert [slot.start(RATE_LIMIT), slot.start(RATE_LIMIT)] == [f"-{number}", None]
        assert fleet.client.llen("jobs") == 30 - 8 - number
        clock.advance(1)
        fleet.store.promote_scheduled(["jobs"])
    fleet.client.delete(KEYS.unacked_index)
    assert [slot.start(RATE_LIMIT), slot.start(RATE_LIMIT)] == ["-4", None]
    assert fleet.client.llen("jobs") == 0


def test_stock_workers_get_the_due_jobs_that_ours_would_not_have_prefetched(fleet, clock):
    slot = fleet.slot()
    while slot.fetch():
        slot.schedule(1000)
    clock.advance(2)
    fleet.store.promote_scheduled(["jobs"])
    assert fleet.client.llen("jobs") == 30 - 8
    assert len(fleet.drain().split()) == 30
