"""A tenant's newest message sets its concurrency limit."""

from __future__ import annotations

import itertools
import json
import time
from dataclasses import replace

import pytest

from celery_strategies.broker.models import LimitId, QueueSpec, RequeueReason, WorkerInfo
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.limits import get_limits
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, build_message
from tests.broker.test_percent_limits import count_starts

ACME = LimitId.for_tenant(None, "a")
LIMITS = KEYS.plans


@pytest.fixture
def publish(fleet):
    """Publish jobs a1, a2, ... of the tenant ``a`` as a stock producer does, to a queue with 8 slots."""
    fleet.declare(WorkerInfo("worker", queues=("jobs",), slots=8), FAIR)
    numbers = itertools.count(1)

    def publish(concurrency, count=1, priority=0, **headers):
        for _ in range(count):
            message = json.loads(build_message(f"a{next(numbers)}", "a"))
            message["headers"].update(headers, fair_concurrency=concurrency)
            fleet.client.lpush(KEYS.kombu_list("jobs", priority), json.dumps(message))

    return publish


def get_rule(fleet) -> LimitRule:
    """Return the tenant's rule as commands report it."""
    options = queries.get_queue_options(fleet.store)["jobs"]
    limit = get_limits(fleet.store, [ACME], 0, options)[ACME]
    return LimitRule(limit.concurrency, 1000 * limit.interval, limit.burst, limit.percent)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        *[(2, 2), ("2", 2), (2.0, 2), ("50%", 4), ("12.5%", 1), (10**30, 9)],
        *((each, 9) for each in (None, 0, -1, 1.5, "", "0%", "101%", "inf", "nan", True, [1], {})),
    ],
    ids=repr,
)
def test_a_header_is_a_number_or_a_percentage(fleet, publish, value, expected):
    publish(value, 9)
    assert count_starts(fleet) == expected
    assert min(9, get_rule(fleet).get_concurrency(8) or 9) == expected


def test_the_limit_holds_for_a_tenant_without_a_backlog(fleet, publish):
    starts = []
    for _ in range(4):
        publish(2)
        starts.append(count_starts(fleet))
    assert starts == [1, 1, 0, 0]


@pytest.mark.parametrize(("value", "starts"), [(3, 2), ("50%", 3), ("default", 6), (None, 0)])
def test_an_upgrade_applies_to_the_backlog(fleet, publish, value, starts):
    publish(1, 6)
    assert count_starts(fleet) == 1
    publish(value, priority=9)
    assert count_starts(fleet) == starts


@pytest.mark.parametrize("earlier", [3, None])
def test_a_downgrade_counts_the_jobs_that_are_running(fleet, publish, earlier):
    publish(earlier, 6)
    assert fleet.fetch(3) == "a1 a2 a3"
    publish(1)
    for name in ("a1", "a2", "a3"):
        assert count_starts(fleet) == 0
        fleet.ack(name)
    assert count_starts(fleet) == 1


@pytest.mark.parametrize(("old", "new"), [(1, 3), (1, "default"), ("default", 3)])
@pytest.mark.parametrize("way", ["requeued", "rejected", "due", "retry", "child", "sent earlier"])
def test_an_old_message_does_not_bring_back_its_limit(fleet, clock, publish, old, new, way):
    publish(old)
    assert fleet.fetch() == "a1"
    publish(new)
    fleet.classify()
    if way == "due":
        fleet.slots["a1"].schedule(1000)
        clock.advance(2)
        fleet.store.promote_scheduled(["jobs"])
    elif way in ("requeued", "rejected"):
        fleet.slots["a1"].requeue(RequeueReason["REJECTED" if way == "rejected" else "CRASHED"])
    else:
        headers = {"retry": {"retries": 1}, "child": {"fair_inherited": True}}
        publish(old, **headers.get(way, {"fair_sent": time.time() - 1}))
    fleet.classify()
    assert get_rule(fleet).concurrency == (None if new == "default" else new)


def test_a_producer_whose_clock_is_ahead_does_not_block_changes(fleet, clock, publish):
    publish(1, fair_sent=time.time() + 3600)
    fleet.classify()
    clock.advance(1)
    publish(2, fair_sent=time.time())
    assert count_starts(fleet) == 2


def test_a_change_applies_after_the_clock_was_set_back(fleet, clock, publish):
    publish(1)
    fleet.classify()
    clock.advance(-3600)
    publish(2)
    assert count_starts(fleet) == 2


def test_a_due_job_of_an_idle_tenant_brings_its_limit(fleet, clock, publish):
    publish(1, 2)
    for name in ("a1", "a2"):
        assert fleet.fetch() == name
        fleet.slots[name].schedule(1000)
    fleet.client.delete(LIMITS)
    clock.advance(2)
    fleet.store.promote_scheduled(["jobs"])
    assert count_starts(fleet) == 1
    publish(3)
    assert count_starts(fleet) == 2


@pytest.mark.parametrize(
    ("sources", "expected"),
    [
        ("override named header default-override", 2),
        ("named header default-override", 3),
        ("header default-override", 4),
        ("header", 4),
        ("default-override", 5),
        ("", 1),
    ],
)
def test_the_most_specific_source_sets_a_tenants_limit(fleet, publish, sources, expected):
    sources = sources.split()
    named = {"a": LimitRule(3)} if "named" in sources else {}
    options = replace(FAIR, tenant_limits=named, tenant_default_limit=LimitRule(1))
    fleet.declare(WorkerInfo("worker", queues=("jobs",)), options)
    if "override" in sources:
        fleet.store.override_limit(ACME, LimitRule(2))
    if "default-override" in sources:
        fleet.store.override_limit(LimitId.for_selection(None, "*"), LimitRule(5))
    publish(4 if "header" in sources else None, 9)
    assert count_starts(fleet) == get_rule(fleet).concurrency == expected


def test_the_default_rate_still_applies(fleet, publish):
    default = LimitRule(1, interval_ms=60_000, burst=2)
    fleet.declare(
        WorkerInfo("worker", queues=("jobs",)), replace(FAIR, tenant_default_limit=default)
    )
    publish(5, 9)
    assert count_starts(fleet) == 2
    assert get_rule(fleet) == default._replace(concurrency=5)


def test_a_queue_without_the_header_stores_nothing(fleet, publish):
    publish(None, 2)
    fleet.classify()
    assert not fleet.client.exists(LIMITS)
    assert not queries.get_queue_options(fleet.store)["jobs"].has_tenant_rules


@pytest.mark.parametrize("end", ["run", "purge"])
def test_nothing_remains_of_an_idle_tenant_after_a_week(fleet, clock, publish, end):
    publish(1, 2)
    fleet.classify()
    if end == "run":
        assert fleet.drain() == "a1 a2"
    else:
        fleet.store.purge("jobs")
    assert [key for key in fleet.all_keys() if "limit" in key] == []
    for days, is_kept in ((6, True), (2, False)):
        clock.advance(days * 86_400)
        fleet.store.maintain_queues([QueueSpec("jobs")])
        assert fleet.client.exists(LIMITS) == is_kept
        assert queries.get_queue_options(fleet.store)["jobs"].has_tenant_rules == is_kept


def test_the_plan_of_a_busy_tenant_neither_expires_nor_can_be_evicted(fleet, clock, publish):
    publish(1, 2)
    assert fleet.fetch() == "a1"
    clock.advance(8 * 86_400)
    fleet.store.maintain_queues([QueueSpec("jobs")])
    assert fleet.client.ttl(LIMITS) == -1


def test_a_plan_applies_in_a_queue_whose_jobs_do_not_mention_it(fleet, publish):
    fleet.store.set_queue_options("mail", FAIR)
    publish(2)
    fleet.publish("a*3", "mail")
    assert fleet.fetch(3, "jobs mail") == "a1 a1 ."
