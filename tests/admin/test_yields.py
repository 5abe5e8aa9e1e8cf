"""What operators and views see of a real job that reports its progress, and then yields, is retried or fails."""

from __future__ import annotations

from contextlib import closing

import pytest

from celery_strategies import Client, JobState, checkpoint, last_checkpoint, limit
from celery_strategies.admin.collect.read import collect_snapshot
from tests.support.client import Progress, get_progress
from tests.support.waiting import sleep

pytestmark = pytest.mark.usefixtures("patient_backend")


@pytest.fixture
def queues(app):
    with closing(Client(app)) as queues:
        yield queues


@pytest.mark.parametrize(
    ("kind", "state"),
    [("plain", "waiting"), ("limited", "throttled"), ("ordered", "throttled")],
)
def test_a_job_that_has_yielded_keeps_its_progress_and_waits_from_its_yield(
    app, clock, make_worker, send, store, queues, command, kind, state
):
    def export(name):
        for step in range(last_checkpoint(0), 4):
            sleep(1)
            checkpoint(step + 1, (step + 1) / 4)

    app.task(name="export", resumable=True, shared=False)(
        limit(to=1)(export) if kind == "limited" else export
    )
    if kind == "ordered":
        app.conf.strategies_group_mode = "fifo"
        app.conf.strategies_group_key = lambda job: job.argument("name")
    else:
        app.conf.strategies_fair_share = lambda job: job.argument("name")
    worker = make_worker(slots=1, strategies_time_slice=0)
    send("acme", task="export", task_id="export", expires=60)
    worker.drain()
    clock.advance(600)
    send("bolt", "jobs", "late", 60)
    worker.run_sidecar()
    worker.finish(0)
    worker.drain()
    clock.advance(3)
    assert get_progress(queues, "export") == Progress(JobState(state), 0.25, has_yielded=True)
    assert "It yielded its slot 3.0 s ago at 25 %, and resumes" in command("explain export")
    assert "1 yield" in command("tasks")
    queue = collect_snapshot(app, store).queues["jobs"]
    waits = [queue.wait.seconds, queue.tenants["acme"].slot_wait.seconds]
    assert waits == pytest.approx([3, 3], abs=0.05)
    worker.finish(0)
    worker.drain()
    assert get_progress(queues, "export") == Progress(JobState.RUNNING, 0.25)
    while worker.busy_slots:
        worker.finish(0)
    worker.drain()
    assert get_progress(queues, "export") is None


def test_a_job_keeps_its_progress_while_it_waits_for_a_retry_and_after_it_has_failed(
    app, clock, make_worker, queues
):
    @app.task(name="export", resumable=True, shared=False, autoretry_for=(KeyError,), max_retries=1)
    def export():
        checkpoint(step := last_checkpoint(0) + 1, step / 4)
        raise KeyError

    worker = make_worker()
    task_id = export.delay().id
    worker.drain()
    assert get_progress(queues, task_id) == Progress(JobState.SCHEDULED, 0.25)
    clock.advance(200)
    worker.drain()
    assert get_progress(queues, task_id) == Progress(JobState.FAILED, 0.5)
