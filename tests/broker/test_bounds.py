"""G8: script calls are bounded in bytes, and a worker pays only for its own queues."""

from __future__ import annotations

import json

import pytest

from celery_strategies.broker.models import QueueSpec, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet, build_message


def test_each_bulk_script_handles_about_a_megabyte(fleet: Fleet):
    store, client = fleet.store, fleet.client
    store.set_queue_options("jobs", FAIR)
    large = json.dumps(json.loads(build_message("large", "a")) | {"body": "x" * 500_000})
    client.lpush("jobs", *[large] * 20)
    assert store.classify("worker", QueueSpec("jobs")) == 2
    slots = [fleet.slot() for _ in range(10)]
    slots[0].fetch()
    assert client.llen("jobs") == 16
    for slot in slots[1:]:
        slot.fetch()
    for slot in slots[:5]:
        slot.schedule(-1)
    assert store.promote_scheduled(["jobs"]) == 0
    assert client.zcard(KEYS.scheduled("jobs")) == 3
    for slot in slots[5:]:  # Only a job that fails has its message read.
        store.ack_early(slot.pop_tag())
    assert store.run_script("unregister", "worker", 0, None, None, None) == [0, 2, 0]
    assert store.unregister("worker") == (0, 3)
    assert list(iter(lambda: store.rollback("jobs"), 0)) == [2] * 7 + [1]


@pytest.mark.parametrize(("count", "size"), [(250, 10), (4, 1_000_000)], ids=["many", "large"])
@pytest.mark.parametrize("masses", [["bulk"], ["bulk", "more"]], ids=" and ".join)
def test_a_mass_of_due_jobs_holds_back_no_other_queue(fleet: Fleet, clock, count, size, masses):
    message = json.dumps(json.loads(build_message("mass", "m")) | {"body": "x" * size})
    for queue in masses:
        fleet.store.set_queue_options(queue, FAIR)
        fleet.client.lpush(queue, *[message] * count)
    fleet.publish("countdown*1", "urgent")
    slot = fleet.slot(" ".join([*masses, "urgent"]))
    while slot.fetch():
        slot.schedule(1000)
    fleet.publish("rate*2", "limited")
    slot = fleet.slot("limited")
    rate = TaskLimit("api", LimitRule(interval_ms=1000))
    assert [slot.start(rate), slot.start(rate)] == ["rate1", None]
    clock.advance(2)
    queues = [*masses, *(f"empty{number}" for number in range(40)), "urgent", "limited"]
    for _ in range(len(masses) + 1):
        assert fleet.store.promote_scheduled(queues) == 0
    assert fleet.drain("urgent limited") == "countdown1 rate2"
    assert all(0 < fleet.client.zcard(KEYS.scheduled(queue)) < count for queue in masses)


def test_the_timers_of_one_queue_do_not_concern_the_workers_of_another(fleet: Fleet):
    fleet.publish("a*2")
    slot, rate = fleet.slot(), TaskLimit("api", LimitRule(interval_ms=60_000))
    assert [slot.start(rate), slot.start(rate)] == ["a1", None]
    assert fleet.store.promote_scheduled(["jobs"]) > 0
    assert fleet.store.promote_scheduled(["elsewhere"]) is None


def test_the_number_of_stored_revokes_is_capped(fleet: Fleet, monkeypatch):
    monkeypatch.setattr("celery_strategies.broker.store.workers.MAX_REVOKED_IDS", 250)
    fleet.store.revoke([f"{n:03}" for n in range(300)])
    assert fleet.client.zcard(fleet.store.keys.revoked) == 250
