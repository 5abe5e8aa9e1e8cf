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
    assert describe() == (
        "3 jobs. 1 job will be requeued once another worker runs. 2 jobs without acks_late will not run again. "
        "Unless their worker returns, such jobs fail about 5 min after another worker starts"
    )


def test_the_jobs_fail_when_the_finding_has_said(app, clock, describe, make_worker, command):
    other = make_worker("other")
    assert describe().startswith("3 jobs. 1 job will be requeued in a moment. 2 jobs without")
    other.run_for(clock, 250)
    assert describe() == (
        "2 jobs. 2 jobs without acks_late will not run again. "
        "Unless their worker returns, such jobs fail in about 60 s"
    )
    other.run_for(clock, 58)
    assert "No job matches" in command("jobs list --state failed")
    other.run_for(clock, 6)
    assert describe() == ""
    assert command("jobs list --state failed").count("WorkerLostError") == 2
