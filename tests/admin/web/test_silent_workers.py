"""The commands and the pages call a worker silent while it keeps its jobs, and say for how long it does."""

from __future__ import annotations

import pytest


@pytest.fixture
def workers(app, clock, make_worker, send):
    """A worker with two jobs that has sent no heartbeat for 90 seconds, and another one."""
    silent = make_worker(slots=2, strategies_lease=None)
    send("early", "jobs", "work", 1, task_id="early")
    send("late", "jobs", "late", 1, task_id="late")
    silent.drain()
    other = make_worker("other")
    other.run_for(clock, 90)
    return silent, other


def test_the_commands_give_the_deadline_that_holds(workers, clock, command, caplog):
    silent, other = workers
    status = " ".join(command("status").split())
    assert (
        f"silent worker: {silent.name} has sent no heartbeat for 90.0 s, and holds 2 jobs" in status
    )
    assert "for up to 4 min more" in status
    assert "90.0 s ago: silent" in status
    assert "dead" not in status
    assert '"status": "silent"' in command("status --json")
    for job, fate in (("late", "requeues the job"), ("early", "unless the worker returns")):
        explanation = " ".join(command(f"explain {job}").split())
        assert f"may still be running on {silent.name}, which has been silent" in explanation
        assert f"{fate} within about 4 min" in explanation
    other.run_for(clock, 239)
    assert "may still be running" in command("explain late")
    other.run_for(clock, 6)  # Like any recovery, this one waits for a heartbeat or two.
    assert "is waiting" in command("explain late")
    assert "WorkerLostError" in command("jobs list --state failed")
    logged = [each.message for each in (*caplog.get_records("setup"), *caplog.records)]
    assert sum(f"Worker {silent.name} is silent" in line for line in logged) == 1


def test_a_rollback_says_that_it_takes_a_silent_worker_for_dead(workers, command, redis):
    silent, _ = workers
    assert f"{silent.name} was silent, and is now taken for dead" in command(
        "rollback --queue jobs"
    )
    assert redis.client.llen("jobs") == 1


def test_the_pages_say_so(workers, client):
    silent, _ = workers
    overview = client.read()
    assert "on silent workers" in overview
    assert "and 1 silent" in overview
    assert "dead" not in overview + client.read("workers")
    assert "keep their locks and permits for up to 4 min more" in client.read(
        f"worker?name={silent.name}"
    )


def test_the_page_of_a_dead_worker_has_the_deadline(workers, clock, client):
    killed, other = workers
    killed.die()
    other.run_for(clock, 10)
    assert "its jobs are requeued or fail in about 4 min" in client.read(
        f"worker?name={killed.name}"
    )
    killed._jobs.clear()
