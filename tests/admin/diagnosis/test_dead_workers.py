"""The finding about a dead worker says what will become of its jobs, and when."""

from __future__ import annotations

import pytest

from celery_strategies.admin import Client
from celery_strategies.admin.diagnosis.interruptions import check_workers


@pytest.fixture
def describe(app, clock, make_worker, send):
    """Let a worker die with one job that has ``acks_late`` and two that lack it. Return the end of its finding."""
    worker = make_worker(slots=3)
    send("a b", "jobs", "work", 1)
    send("c", "jobs", "late", 1)
    worker.drain()
    worker.die()
    clock.advance(11)

    def describe():
        with Client(app) as client:
            findings = list(check_workers(client.get_snapshot()))
        return "".join(finding.message.partition(", and holds ")[2] for finding in findings)

    yield describe
    worker._jobs.clear()


def test_nothing_happens_without_another_worker(describe):
    assert describe().startswith(
        "3 jobs. 1 will be requeued within about 10 s of the next worker's start. "
        "2 without acks_late will fail within about 5 min of the next worker's start, unless "
    )


def test_the_jobs_are_requeued_and_fail_when_the_finding_has_said(
    clock, describe, make_worker, command
):
    other = make_worker("other")
    assert describe().startswith("3 jobs. 1 will be requeued within about 10 s. 2 without")
    other.run_for(clock, 10)
    assert describe().startswith("2 jobs. 2 without acks_late will fail within about 5 min, ")
    other.run_for(clock, 240)
    assert describe().startswith("2 jobs. 2 without acks_late will fail within about 60 s, ")
    other.run_for(clock, 58)
    assert "No job matches" in command("jobs list --state failed")
    other.run_for(clock, 4)
    assert describe() == ""
    assert command("jobs list --state failed").count("WorkerLostError") == 2
