"""The memory in Redis follows the backlog: the state of a limit, a key or a crash ends with what it constrains."""

from __future__ import annotations

import time

import pytest

from celery_strategies.broker.models import (
    FailureCause,
    LimitId,
    QueueOptions,
    RequeueReason,
    Retention,
    TaskLimit,
)
from celery_strategies.broker.models.ids import Target
from celery_strategies.contrib.deduplication.store import start_unique
from celery_strategies.settings import LimitRule
from tests.broker.fleet import KEYS, Fleet, Slot
from tests.support.records import find_records

LOCK = TaskLimit("sync[acme]", LimitRule(1))
RATE = TaskLimit("sync[acme]", LimitRule(None, 600_000))
KEY = KEYS.limit(LimitId.for_task(LOCK.name))


def find_keys(fleet: Fleet, kind: str) -> list[str]:
    return fleet.client.keys(f"strategies:{kind}:*")


def test_a_keyed_limit_ends_with_its_last_job(fleet: Fleet):
    fleet.publish("a*2")
    first, second = fleet.slot(), fleet.slot()
    assert (first.start(LOCK), second.start(LOCK)) == ("a1", None)
    first.ack()
    assert fleet.client.ttl(KEY) > 80_000, "the unblocked job still needs the rule"
    assert second.start(LOCK) == "a2"
    assert second.fetch() is None
    assert not find_keys(fleet, "limit")


def test_a_purge_deletes_the_limits_of_its_jobs(fleet: Fleet):
    fleet.publish("a*1")
    assert fleet.slot().start(LOCK._replace(rule=LimitRule(0))) is None
    fleet.store.purge("jobs")
    assert not find_keys(fleet, "limit")


@pytest.mark.real_time
def test_a_keyed_rate_outlasts_its_last_start_by_its_interval_and_30_seconds(fleet: Fleet):
    fleet.publish("a*2")
    slot, started_at = fleet.slot(), time.time()
    assert slot.start(RATE) == "a1"
    slot.ack()
    assert 629 - (time.time() - started_at) <= fleet.client.ttl(KEY) <= 631
    assert slot.start(RATE) is None
    assert fleet.client.ttl(KEY) > 80_000


@pytest.mark.real_time
def test_the_rate_of_a_tenant_does_too(fleet: Fleet):
    options = QueueOptions("fair_key", tenant_default_limit=RATE.rule)
    fleet.store.set_queue_options("jobs", options)
    fleet.publish("a*1")
    assert fleet.drain() == "a1"
    assert 0 < fleet.client.ttl(KEYS.limit(LimitId.for_tenant(None, "a"))) <= 631


def test_a_reset_by_an_operator_leaves_nothing(fleet: Fleet):
    for limit in (LimitId.for_task(LOCK.name), LimitId.for_tenant("jobs", "a")):
        fleet.store.override_limit(limit, LimitRule(3))
        assert fleet.client.ttl(KEYS.limit(limit)) == -1
        fleet.store.override_limit(limit, None)
    fleet.store.pause(Target(queue="jobs", tenant="b").pause_id, 1000 * (time.time() + 200_000))
    assert fleet.client.ttl(KEYS.limit(LimitId.for_tenant("jobs", "b"))) == -1
    fleet.store.resume(Target(queue="jobs", tenant="b").pause_id)
    assert not find_keys(fleet, "limit")


@pytest.mark.parametrize("end", ["ack", "fetch", "dropped"])
def test_a_crash_count_ends_with_its_job(fleet: Fleet, end):
    fleet.store.set_retention(Retention(max_jobs=0), [])
    fleet.publish("a*1")
    slot = fleet.slot()
    slot.fetch()
    slot.requeue(RequeueReason.CRASHED, 5)
    slot.fetch()
    assert fleet.store.admit_suspect(slot.held.tag, 5)
    assert [record.fields["crashes"] for record in find_records(fleet.store, "a1")] == [1]
    if end == "dropped":
        fail(slot)
    else:
        getattr(slot, end)()
    assert not fleet.client.exists(KEYS.records, KEYS.messages)


def fail(slot: Slot) -> None:
    assert slot.store.fail_job(slot.pop_tag(), "a reason", FailureCause.REPORTED, started=True)


def debounce(fleet: Fleet, name: str, retried: str | None = None) -> None:
    """Publish a debounced job that is due at once, or its retry."""
    fleet.debounce(name, retried)
    fleet.store.promote_scheduled(["jobs"])


def start(slot: Slot) -> str | None:
    """Fetch and start a debounced job. Return the id of the job that supersedes it, if any."""
    slot.fetch()
    reply = start_unique(slot.store, slot.held.tag)
    assert reply
    return None if reply is True else reply


def test_a_debounce_key_is_remembered_only_while_an_older_job_can_return(fleet: Fleet):
    slot = fleet.slot()
    debounce(fleet, "a1")
    assert start(slot) is None
    debounce(fleet, "a2", retried="a1")
    slot.ack()
    debounce(fleet, "b1")  # Due jobs go before the retry.
    assert start(slot) is None
    slot.ack()
    assert start(slot) == "b1"
    assert slot.fetch() is None
    assert not find_keys(fleet, "generations")


def test_a_failed_debounced_job_is_remembered_as_long_as_it_is_kept(fleet: Fleet):
    slot = fleet.slot()
    debounce(fleet, "a1")
    start(slot)
    fail(slot)
    debounce(fleet, "b1")
    start(slot)
    slot.ack()
    fleet.retry_failed_jobs()
    assert start(slot) == "b1"
    fail(slot)
    fleet.store.set_retention(Retention(max_jobs=0), ["jobs"])
    assert not find_keys(fleet, "generations")


def test_a_purge_forgets_a_debounce_key(fleet: Fleet):
    debounce(fleet, "a1")
    fleet.store.purge("jobs")
    assert not find_keys(fleet, "generations")
