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
        "2 without acks_late will fail within about 5 min of the next worker's start. If the worker "
    )


def test_the_jobs_are_requeued_and_fail_when_the_finding_has_said(
    clock, describe, make_worker, command
):
    other = make_worker("other")
    assert describe().startswith("3 jobs. 1 will be requeued within about 10 s. 2 without")
    other.run_for(clock, 10)
    assert describe().startswith("2 jobs. 2 without acks_late will fail within about 5 min. ")
    other.run_for(clock, 240)
    assert describe().startswith("2 jobs. 2 without acks_late will fail within about 60 s. ")
    other.run_for(clock, 58)
    assert "No job matches" in command("jobs list --state failed")
    other.run_for(clock, 4)
    assert describe() == ""
    assert command("jobs list --state failed").count("WorkerLostError") == 2


def test_the_commands_give_the_deadline_of_a_job_that_may_be_running(
    clock, make_worker, send, command, caplog
):
    ordered = {"strategies_single_active_consumer": ["ledger"], "strategies_lease": None}
    killed = make_worker("ledger,jobs", slots=2, **ordered)
    send("entry", "ledger", "late", 1, task_id="entry")
    send("export", "jobs", "late", 1, task_id="export")
    killed.drain()
    killed.die()
    other = make_worker("other")

    def read(line):
        return " ".join(command(line).split())

    other.run_for(clock, 90, 2)
    assert "running: 1. Unless it returns within 31" in caplog.text
    assert "is waiting" in read("explain entry")
    assert "holds 1 job. 1 will be requeued within about 4 min. If" in read("status")
    explanation = read("explain export")
    assert f"may still be running on {killed.name}, which has sent no heartbeat" in explanation
    assert "requeues the job within about 4 min" in explanation
    other.run_for(clock, 238, 2)
    assert "may still be running" in read("explain export")
    other.run_for(clock, 6, 2)
    assert "is waiting" in read("explain export")
    killed._jobs.clear()
