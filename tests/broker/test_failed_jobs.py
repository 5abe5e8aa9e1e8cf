"""The retention drops the oldest failed jobs and counts them, but never a job that has not run."""

from __future__ import annotations

import pytest

from celery_strategies.broker.models import FailureCause, QueueSpec, RaisedError, Retention
from celery_strategies.broker.operations.queries import get_retention
from tests.broker.fleet import Fleet, build_message, get_name


def fail(fleet: Fleet, jobs: str, traceback: str = "") -> None:
    """Publish jobs, and let each of them fail."""
    fleet.publish(jobs)
    slot = fleet.slot()
    while slot.fetch():
        assert fleet.store.keep_failed(slot.pop_tag(), RaisedError("ValueError", "", traceback))


def get_kept(fleet: Fleet) -> tuple[str, int]:
    """Return the names of the kept jobs, and the number dropped."""
    names = [
        get_name(letter["message"]) for _, letter in fleet.client.xrange("strategies:{jobs}:dead")
    ]
    return " ".join(names), int(fleet.client.hget("strategies:{jobs}:state", "evicted") or 0)


def test_the_retention_has_defaults(fleet: Fleet):
    assert get_retention(fleet.store) == (10000, 50000000, 30 * 86400)


def test_a_failure_is_kept_together_with_its_ack(fleet: Fleet):
    fleet.publish("a*1")
    fleet.fetch()
    tag, error = fleet.slots["a1"].pop_tag(), RaisedError("ValueError", "bad", "")
    assert [fleet.store.keep_failed(tag, error) for _ in range(2)] == [True, False]
    assert get_kept(fleet) == ("a1", 0)
    assert not fleet.client.exists("unacked", "strategies:{jobs}:unreported")


def test_the_number_is_capped(fleet: Fleet):
    fleet.store.set_retention(Retention(max_jobs=2), [])
    fail(fleet, "a*12")
    assert get_kept(fleet) == ("a11 a12", 10)


def test_the_bytes_are_capped_and_freed_by_a_retry(fleet: Fleet):
    size = len(build_message("a1", "a")) + 1000
    fleet.store.set_retention(Retention(max_bytes=2 * size), [])
    fail(fleet, "a*3", "x" * 1000)
    assert get_kept(fleet) == ("a2 a3", 1)
    fail(fleet, "b*1", "x" * 10_000)
    assert get_kept(fleet) == ("a2 a3", 2)
    assert fleet.retry_dead_letters() == 2
    fail(fleet, "", "x" * 1000)
    assert get_kept(fleet) == ("a2 a3", 2)


def test_the_age_is_capped_without_new_failures(fleet: Fleet, set_clock):
    fleet.store.set_retention(Retention(max_age=3600), [])
    fail(fleet, "a*2")
    for minutes, expected in ((59, ("a1 a2", 0)), (61, ("", 2))):
        set_clock(minutes)
        fleet.store.maintain_queues([QueueSpec("jobs")])
        assert get_kept(fleet) == expected


def test_a_lower_cap_applies_at_once(fleet: Fleet):
    fail(fleet, "a*250")
    fleet.store.set_retention(Retention(max_jobs=1), ["jobs"])
    assert get_kept(fleet) == ("a250", 249)


@pytest.mark.parametrize("started", [False, True])
def test_only_a_job_that_has_run_and_was_reported_is_dropped(fleet: Fleet, started):
    fleet.store.set_retention(Retention(max_jobs=0), [])
    fleet.publish("a*1")
    fleet.fetch()
    fleet.store.dead_letter(
        fleet.slots["a1"].pop_tag(), "a reason", FailureCause.ERROR, started=started
    )
    fail(fleet, "b*3")
    assert get_kept(fleet) == ("a1", 3)
    fleet.store.confirm_failure(fleet.store.claim_failure(["jobs"], 1000))
    assert get_kept(fleet) == (("", 4) if started else ("a1", 3))
