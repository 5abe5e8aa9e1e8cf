"""A damaged or foreign key affects one queue at most, loses no job, and is reported by name."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest

from celery_strategies.admin.repair import repair_store
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.keys import PARAMETER
from celery_strategies.broker.models import QueueSpec, RequeueReason, TaskLimit, WorkerInfo
from celery_strategies.broker.scripts import get_templates
from celery_strategies.contrib.topics import store as topics_store
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import STRATEGIES
from tests.broker.fleet import FAIR, Fleet

QUEUE_KEYS = (
    "state subqueues:0 jobs:0:a unblocked:0:a wait_list:task:crm scheduled failed unreported by_tenant "
    "consumers declarations timers"
)
GLOBAL_KEYS = "workers queues running limit:task:crm blocked_queues:task:crm problems worker:worker records messages"
#: For the templates of the keys. Any other parameter is the tenant.
TEMPLATES = {**get_templates(), "subscriptions": topics_store.KEY}
PARAMETERS = {
    "queue": "jobs",
    "priority": "0",
    "limit": "task:crm",
    "digest": "ab",
    "id": "worker",
    "name": "worker",
}
#: Whoever overwrites one of these keys has deleted messages, records or reservations. A repair restores references.
JOB_KEYS = ("records", "messages", "unique", "worker")


def heartbeat(fleet: Fleet) -> str:
    """Declare fair share, and return the reported problems."""
    info = WorkerInfo("worker", queues=("jobs",))
    return "\n".join(fleet.store.heartbeat("worker", info, options=[FAIR]).problems)


@pytest.mark.parametrize(
    "name", [*(f"{{jobs}}:{name}" for name in QUEUE_KEYS.split()), *GLOBAL_KEYS.split()]
)
def test_a_foreign_value_under_our_prefix_is_moved_aside(fleet: Fleet, name):
    fleet.client.set(f"strategies:{name}", "foreign")
    heartbeat(fleet)
    fleet.publish("a*4")
    crm, first, second = TaskLimit("crm", LimitRule(1)), fleet.slot(), fleet.slot()
    assert [first.start(crm), second.start(crm)] == ["a1", None]
    first.schedule(-1)
    assert first.start(crm) == "a2"
    fleet.store.fail_job(first.pop_tag(), "a reason")
    fleet.store.promote_scheduled(["jobs"])
    assert fleet.drain() == "a1 a3 a4"
    assert f"strategies:{name} had the wrong type" in heartbeat(fleet)
    assert fleet.client.get(f"strategies:displaced:{name}") == "foreign"


def move_jobs_around(fleet: Fleet) -> Iterator[None]:
    """Classify, throttle, schedule, requeue, fail and retry some jobs, and end none. Yields between the stages."""
    crm, slot = TaskLimit("crm", LimitRule(1)), fleet.slot()
    heartbeat(fleet)
    fleet.publish("b*2 a*3")
    fleet.debounce("first")
    fleet.debounce("latest")
    yield
    fleet.classify()
    fleet.store.promote_scheduled(["jobs"])
    yield
    slot.start(crm)
    fleet.slot().start(crm)
    yield
    if slot.held:  # Jobs whose index was overwritten wait for the repair.
        slot.schedule(-1)
    if slot.start(crm):
        slot.requeue(RequeueReason.CRASHED)
    if slot.start(crm):
        fleet.store.fail_job(slot.pop_tag(), "a reason")
    yield
    fleet.store.claim_report(["jobs"], 1000)
    fleet.retry_failed_jobs()
    fleet.store.promote_scheduled(["jobs"])
    fleet.store.maintain_queues([QueueSpec("jobs")])


@pytest.mark.slow
@pytest.mark.parametrize("name", TEMPLATES)
def test_no_key_of_the_wrong_type_loses_or_repeats_a_job(fleet: Fleet, clock, name):
    suffix = PARAMETER.sub(lambda match: PARAMETERS.get(match[1], "a"), TEMPLATES[name])
    key, client = fleet.store.keys.root + suffix, fleet.client
    for damaged_stage in range(4):
        clock.flush_redis()
        fleet._published.clear()
        with suppress(ResponseError):  # An error is acceptable, if it costs no job.
            for stage, _ in enumerate(move_jobs_around(fleet)):
                if stage == damaged_stage and not (name in JOB_KEYS and client.exists(key)):
                    client.delete(key)
                    is_set = name == "blocked_queues"
                    (client.set if is_set else client.sadd)(key, "foreign")
        if b"foreign" in (client.dump(key) or b""):
            client.delete(key)
        heartbeat(fleet)
        fleet.store.unregister("worker")
        heartbeat(fleet)
        fleet.store.reconcile_running()
        repair_store(fleet.store, dry_run=False)
        fleet.retry_failed_jobs()
        fleet.store.promote_scheduled(["jobs"])
        assert sorted(fleet.drain().split()) == ["a1", "a2", "a3", "b1", "b2", "latest"]


@pytest.mark.parametrize("name", ["workers", "queues", "{jobs}:state", "{jobs}:usage"])
def test_a_command_names_the_key_of_the_wrong_type(fleet: Fleet, command, name):
    heartbeat(fleet)
    fleet.client.set(f"strategies:{name}", "foreign")
    assert f"the key strategies:{name} has the wrong type" in command("tenants", exit_code=1)


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("fair", [False, True], ids=["plain", "fair"])
def test_a_foreign_key_in_the_place_of_a_queue_stops_no_other(fleet: Fleet, strategy, fair):
    if fair:
        heartbeat(fleet)
    fleet.publish("a*1")
    assert fleet.fetch() == "a1"
    fleet.client.set("jobs", "foreign")
    fleet.slots["a1"].requeue(RequeueReason.REJECTED)
    fleet.publish("b*1", "other")
    assert sorted(fleet.drain("jobs other", strategy).split()) == ["a1", "b1"]
    assert "the key jobs is a string" in heartbeat(fleet)
    fleet.store.purge("jobs")
    assert fleet.client.get("jobs") == "foreign"


def test_a_failed_job_that_is_retried_beside_a_foreign_key_wakes_the_workers(fleet: Fleet):
    heartbeat(fleet)
    fleet.publish("a*1")
    assert fleet.fetch() == "a1"
    fleet.store.fail_job(fleet.slots["a1"].pop_tag(), "a reason")
    fleet.client.set("jobs", "foreign")
    fleet.client.delete("strategies:{jobs}:marker")
    assert fleet.retry_failed_jobs() == 1
    assert "job" in fleet.client.zrange("strategies:{jobs}:marker", 0, -1)
    assert fleet.drain() == "a1"


def test_invalid_values_stop_only_their_queue_until_the_next_heartbeat(fleet: Fleet):
    fleet.client.hset("strategies:queues", "jobs", "{broken")
    fleet.client.hset("strategies:{jobs}:state", mapping={"size": "x", "time:0": "x"})
    fleet.publish("a*2 b*1")
    fleet.publish("c*1", "other")
    assert fleet.drain("jobs other") == "c1"
    assert "strategies:queues has an invalid field" in heartbeat(fleet)
    assert fleet.drain() == "a1 b1 a2"
