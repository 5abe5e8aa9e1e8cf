"""A percent limit is a share of the slots that serve its queue."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import LimitId, QueueOptions, WorkerInfo
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet

HALF = LimitRule(percent=50)
LIMITED = {
    "queue": QueueOptions(queue_limit=HALF),
    "tenant": replace(FAIR, tenant_limits={"a": HALF}),
    "default": replace(FAIR, tenant_default_limit=HALF),
}
every_scope = pytest.mark.parametrize("options", LIMITED.values(), ids=LIMITED)


def join(fleet: Fleet, name: str, slots: int, options: QueueOptions, **info) -> None:
    fleet.declare(WorkerInfo(name, slots=slots, **{"queues": ("jobs",), **info}), options)


def count_starts(fleet: Fleet) -> int:
    """Start as many jobs as the limits allow."""
    count = 0
    while fleet.fetch() != ".":
        count += 1
    return count


@pytest.mark.parametrize(
    ("percent", "slots", "expected"),
    [(75, 4, 3), (75, 3, 2), (99, 10, 9), (100, 4, 4), (10, 4, 1), (50, 0, 1), (32.3, 1000, 323)],
)
def test_a_percentage_is_rounded_down_but_allows_one_job(fleet, percent, slots, expected):
    rule = LimitRule(percent=percent)
    join(fleet, "worker", slots, QueueOptions(queue_limit=rule))
    fleet.publish(f"a*{expected + 1}")
    assert count_starts(fleet) == rule.get_concurrency(slots) == expected


@every_scope
@pytest.mark.parametrize("name", ["worker", "other"], ids=["grown", "joined"])
def test_new_slots_raise_the_limit_and_wake_the_workers(fleet, options, name):
    join(fleet, "worker", 4, options)
    fleet.publish("a*9")
    assert count_starts(fleet) == 2
    fleet.client.delete(KEYS.marker("jobs"))
    join(fleet, name, 10 if name == "worker" else 6, options)
    assert "job" in fleet.client.zrange(KEYS.marker("jobs"), 0, -1)
    assert count_starts(fleet) == 3


@every_scope
@pytest.mark.parametrize("change", ["leaves", "dies", "stops", "cancels", "shrinks"])
def test_lost_slots_lower_the_limit_and_running_jobs_continue(fleet, clock, options, change):
    join(fleet, "worker", 4, options, lease=100)
    join(fleet, "other", 4, options)
    fleet.publish("a*9")
    assert count_starts(fleet) == 4
    if change in ("leaves", "dies"):
        clock.advance(11)
        assert fleet.store.unregister("other", only_if_stale=change == "dies")
    elif change == "cancels":
        join(fleet, "other", 4, options, queues=("mail",))
    else:
        join(fleet, "other", 1 if change == "shrinks" else 4, options, stopping=change == "stops")
    fleet.ack("a1 a2")
    assert count_starts(fleet) == 0
    fleet.ack("a3")
    assert count_starts(fleet) == 1


@every_scope
def test_the_slots_of_a_standby_count_only_once_it_has_taken_over(fleet, options):
    join(fleet, "preferred", 2, options, consumer_priority=1)
    join(fleet, "standby", 8, options)
    fleet.publish("a*9")
    assert count_starts(fleet) == 1
    fleet.store.unregister("preferred")
    assert count_starts(fleet) == 3


@pytest.mark.parametrize("tenant", [None, "a", "*"])
def test_an_override_can_be_a_percentage(fleet, tenant):
    join(fleet, "worker", 8, FAIR)
    fleet.publish("a*9")
    fleet.store.override_limit(LimitId.for_selection("jobs", tenant), LimitRule(percent=25))
    assert count_starts(fleet) == 2
    fleet.store.override_limit(LimitId.for_selection("jobs", tenant), LimitRule(3))
    assert count_starts(fleet) == 1


def test_a_lost_total_is_counted_again(fleet):
    join(fleet, "worker", 4, LIMITED["queue"])
    fleet.publish("a*9")
    assert fleet.fetch() == "a1"
    fleet.client.delete(KEYS.root + "slots")
    assert count_starts(fleet) == 1


def test_a_queue_without_a_percentage_does_not_count_its_slots(fleet):
    join(fleet, "worker", 4, QueueOptions(queue_limit=LimitRule(2)))
    fleet.publish("a*3")
    assert count_starts(fleet) == 2
    assert not fleet.client.exists(KEYS.root + "slots")


@pytest.mark.parametrize("rule", [HALF, LimitRule(2)], ids=repr)
def test_jobs_without_a_tenant_have_no_tenant_limit_but_yield_the_next_slot(fleet, rule):
    join(fleet, "worker", 4, replace(FAIR, tenant_default_limit=rule))
    fleet.publish("-*9")
    assert fleet.fetch(4) == "-1 -2 -3 -4"
    fleet.publish("a*1")
    fleet.ack("-1")
    assert fleet.fetch() == "a1"
