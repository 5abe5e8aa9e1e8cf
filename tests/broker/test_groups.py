"""Groups: their jobs run one at a time, in their order, whatever happens to one of them."""

from __future__ import annotations

import json

import pytest

from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import QueueOptions, RequeueReason
from celery_strategies.broker.models.ids import Target
from tests.broker.fleet import Fleet, build_message

GROUPS = QueueOptions(tenant_header="fair_key", ordered=True)


def retry(fleet: Fleet, name: str, tenant: str, sequence_id: str | None = None) -> None:
    """Publish the message that Celery sends for a retry, by default from the sequence of its group."""
    raw = json.loads(build_message(name, tenant))
    raw["headers"].update({"retries": 1, SEQUENCE_HEADER: sequence_id or f"jobs\n0:{tenant}"})
    fleet.client.lpush("jobs", json.dumps(raw))


@pytest.fixture
def groups(fleet: Fleet) -> Fleet:
    fleet.store.set_queue_options("jobs", GROUPS)
    return fleet


@pytest.mark.parametrize("reason", RequeueReason)
def test_a_job_that_has_to_run_again_is_the_next_of_its_group(
    groups: Fleet, reason: RequeueReason
) -> None:
    groups.publish("a*3 b*1")
    first = groups.slot()
    assert first.fetch() == "a1"
    first.requeue(reason)
    assert sorted(groups.fetch(3).split()) == [".", "a1", "b1"]


def test_a_retry_is_not_overtaken_behind_a_large_unclassified_backlog(groups: Fleet) -> None:
    groups.publish("a*2")
    first = groups.slot()
    assert first.fetch() == "a1"
    groups.publish("b*1 c*1000 a*1")
    retry(groups, "a1 again", "a")
    first.ack_retried()
    groups.fetch(4)
    assert sorted(groups.slots) == ["a1 again", "b1", "c1"]
    retry(groups, "a1 at last", "a")
    groups.slots["a1 again"].ack_retried()
    assert [first.fetch() for _ in range(3)] == ["a1 at last", "a2", "a3"]


def test_a_group_waits_until_its_retry_is_due(groups: Fleet, clock) -> None:
    groups.publish("a*2 b*2")
    first, other = groups.slot(), groups.slot()
    assert [first.fetch(), other.fetch()] == ["a1", "b1"]
    retry(groups, "a1 again", "a")
    first.ack_retried()
    assert first.fetch() == "a1 again"
    first.schedule(300, keep_position=True)
    assert [first.fetch(), other.fetch(), other.fetch()] == [None, "b2", None]

    def fetch_when_due() -> str | None:
        groups.store.promote_scheduled(["jobs"])
        return first.fetch()

    assert clock.advance_until(fetch_when_due) == "a1 again"
    assert first.fetch() == "a2"


def test_a_job_with_an_eta_takes_its_turn_when_it_is_due(groups: Fleet) -> None:
    groups.publish("a*3")
    slot = groups.slot()
    assert slot.fetch() == "a1"
    slot.schedule(0)
    assert slot.fetch() == "a2"
    groups.store.promote_scheduled(["jobs"])
    assert [slot.fetch(), slot.fetch()] == ["a3", "a1"]


def test_an_operators_pause_outlasts_a_retry(groups: Fleet) -> None:
    groups.publish("a*2")
    slot = groups.slot()
    assert slot.fetch() == "a1"
    groups.store.pause(Target(queue="jobs", tenant="a").pause_id, 9_999_999_999_999)
    retry(groups, "a1 again", "a")
    slot.ack_retried()
    assert slot.fetch() is None
    groups.store.resume(Target(queue="jobs", tenant="a").pause_id)
    assert slot.fetch() == "a1 again"


def test_retries_from_another_sequence_join_the_end(groups: Fleet) -> None:
    groups.publish("a*1")
    for name in ("first", "second"):
        retry(groups, name, "a", "other\n0:a")
    assert groups.drain() == "a1 first second"
