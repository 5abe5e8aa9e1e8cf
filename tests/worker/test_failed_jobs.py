"""Real workers keep failed jobs, run them again after a retry, and honour the pause of a task."""

from __future__ import annotations

import json

import pytest
from celery import chord

from celery_strategies.admin import Jobs, JobSelector, collect_snapshot, connect, iter_audit_log
from celery_strategies.admin.snapshot import INDEFINITELY
from tests.support.waiting import wait_until
from tests.support.worker import wait_for_remote_control

PROJECT = "tests.worker.failures_project"
FAILED = JobSelector(states=["failed"])


@pytest.fixture
def jobs(app):
    with connect(app) as store:
        yield Jobs(app, store)


def wait_for_attempts(jobs, count):
    """Wait until the queue has counted a number of attempts, and return its counters."""

    def get_totals():
        totals = collect_snapshot(jobs.app, jobs.store).activity.totals
        return totals.attempts >= count and totals

    return wait_until(get_totals, f"{count} attempts have ended")


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "asyncio", "gevent", "eventlet"])
def test_every_kind_of_failure_is_kept_once(app, jobs, start_worker, pool):
    app.conf.strategies_fair_share = True
    expected = {
        "fail": ("ValueError", 1),
        "exhaust": ("KeyError", 3),
        "late_error": ("UnpicklableError", 1),
        "reject": ("Reject", 1),
    }
    if pool in ("prefork", "gevent"):
        expected["overrun"] = "TimeLimitExceeded", 1
    if pool == "prefork":
        expected["crash"] = "WorkerLostError", 1
    for task in (*expected, "ignore", "secret", "secret_reject", "work"):
        args = ("argument",) if task in ("fail", "secret", "work") else ()
        app.send_task(task, args, headers={"fair_key": "acme"})
    worker = start_worker(project=PROJECT, pool=pool)
    totals = wait_for_attempts(jobs, len(expected) + 6)
    assert (totals.succeeded, totals.failed, totals.retried) == (2, len(expected) + 2, 2)
    # Before Celery 5.7, a slot first records the failure of the rejected job.
    wait_until(lambda: not jobs.list(JobSelector(task="secret*")).jobs, "the secrets are deleted")
    kept = jobs.list(FAILED).jobs
    assert sorted((job.task, (job.failure.error, job.attempts)) for job in kept) == sorted(
        expected.items()
    )
    assert {(job.tenant, job.worker) for job in kept} == {("acme", worker.name)}
    failures = {job.task: job.failure for job in kept}
    assert failures["fail"].reason == "argument"
    assert "raise ValueError(name)" in failures["fail"].traceback
    assert "[99,000 characters omitted]" in failures["late_error"].reason


def test_the_last_job_of_a_recycled_child_is_counted(jobs, send, start_worker):
    send("a b")
    start_worker("jobs", "--max-tasks-per-child=1")
    assert wait_for_attempts(jobs, 2).succeeded == 2


def test_a_task_that_opts_out_is_not_kept_after_its_worker_has_died(app, redis, start_worker, log):
    result = app.send_task("secret", ("hunter2", 60))
    first = start_worker(project=PROJECT, task_store_errors_even_if_ignored=True)
    log.wait(1)
    first.process.kill()
    start_worker(project=PROJECT, task_store_errors_even_if_ignored=True)
    wait_until(lambda: result.state == "FAILURE", "the failure is reported")
    wait_until(lambda: not redis.client.xlen("strategies:{jobs}:dead"), "the message is deleted")


def test_a_retry_replaces_the_result_and_continues_a_chain_but_not_a_chord(
    app, jobs, start_worker, log, tmp_path
):
    flaky, note = app.signature("flaky"), app.signature("note")
    last = (flaky.clone((1,)) | note.clone()).delay()
    body = chord([flaky.clone((2,)), app.signature("add", (1, 1))], note.clone(), app=app).delay()
    member = body.parent.results[0]
    start_worker(project=PROJECT)
    wait_for_attempts(jobs, 3)
    assert [result.state for result in (last.parent, member, body)] == ["FAILURE"] * 3
    (tmp_path / "fixed").touch()
    assert jobs.retry(FAILED).changed == 2
    wait_for_attempts(jobs, 6)
    states = [app.backend.get_state(result.id) for result in (last.parent, last, member, body)]
    assert (states, log.read()) == (["SUCCESS", "SUCCESS", "SUCCESS", "FAILURE"], ["1"])
    assert jobs.list().jobs == []


def test_a_retried_job_whose_worker_dies_runs_its_errback_again(
    app, jobs, start_worker, log, tmp_path
):
    app.send_task("fail_then_hang", link_error=app.signature("note", ("errback",), immutable=True))
    first = start_worker(project=PROJECT)
    log.wait(1)
    wait_for_attempts(jobs, 1)
    (tmp_path / "fixed").touch()
    jobs.retry(FAILED)
    log.wait(2)
    first.process.kill()
    start_worker(project=PROJECT)
    assert log.wait(3) == ["errback", "hanging", "errback"]


def test_a_retry_from_a_thread_of_the_task_keeps_its_position(app, start_worker, log):
    app.conf.strategies_group_mode = "fifo"
    app.send_task("retry_from_thread", headers={"group_key": "acme"})
    app.send_task("note", ("second",), headers={"group_key": "acme"})
    start_worker(project=PROJECT, strategies_group_mode="fifo")
    assert log.wait(3) == ["try 0", "try 1", "second"]


def test_a_moved_job_is_retried_in_its_new_queue_and_a_scheduled_one_runs_now(
    jobs, send, start_worker, log, command
):
    send("a", "jobs", "again", 1, countdown=3600)
    command("jobs move --to other --create -f")
    start_worker("other")
    wait_until(lambda: "scheduled" in command("jobs list"), "the job is scheduled")
    assert command("jobs run-now -f") == "1 job made due\n"
    assert log.wait(2) == ["a", "a"]


def test_a_paused_task_blocks_no_other_and_keeps_its_order(send, start_worker, log, command):
    start_worker("jobs,alerts")
    assert command("pause --task late") == "task late is paused indefinitely\n"
    send("a b", "jobs", "late")
    send("c", "alerts", "late", task_id="c")
    send("d")
    assert log.wait(1) == ["d"]
    wait_until(
        lambda: json.loads(command("tasks --json"))["late"]["paused"] == 3, "the jobs are set aside"
    )
    assert json.loads(command("status --json"))["queues"]["jobs"]["paused"] == 2
    assert "pause: task late is paused indefinitely" in command("explain c")
    command("resume --task late")
    started = [entry for entry in log.wait(7)[1:] if len(entry) == 1]
    assert (sorted(started), started.index("a") < started.index("b")) == (["a", "b", "c"], True)


def test_a_pause_neither_fails_an_unusual_job_nor_an_unknown_task(redis, jobs, start_worker, log):
    for task in ("work", "unreleased"):
        jobs.store.pause_task(task, INDEFINITELY)
        body = json.dumps({"task": task, "id": task, "args": ["a"]})  # Protocol 1, without kwargs.
        properties = {"delivery_info": {"exchange": "", "routing_key": "jobs"}}
        envelope = {"body": body, "content-type": "application/json", "properties": properties}
        redis.client.lpush("jobs", json.dumps(envelope))
    start_worker(strategies_unknown_task_grace=0)
    wait_until(
        lambda: len(jobs.list(JobSelector(states=["paused"])).jobs) == 2, "both are set aside"
    )
    jobs.store.resume_task("work")
    assert log.wait(1) == ["a"]


def test_the_pause_of_a_task_ends_by_itself(send, start_worker, log, command):
    start_worker()
    command("pause --task late --for 3s")
    send("a", "jobs", "late")
    assert log.wait(2) == ["a", "a done"]


def test_remote_control_is_audited_once_for_all_workers(app, jobs, start_worker):
    workers = [start_worker(pool="solo", wait=False) for _ in range(2)]
    for worker in workers:
        wait_until(worker.is_ready, timeout=90)
        wait_for_remote_control(app, worker)
    for command, arguments in (
        ("enable_events", {}),
        ("limit", {"to": 0}),
        ("limit", {"queue": "jobs", "to": 2}),
        *[("revoke", {"task_id": "a"})] * 2,
    ):
        assert len(app.control.broadcast(command, arguments, reply=True, limit=2, timeout=20)) == 2
    entries = [(each.interface, each.action, each.details) for each in iter_audit_log(jobs.store)]
    assert sorted(entries) == [
        ("remote control", "limit", {"queue": "jobs", "to": 2}),
        *[("remote control", "revoke", {"task_id": "a"})] * 2,
    ]


@pytest.mark.slow
def test_a_worker_logs_a_starving_queue(redis, send, start_worker):
    send("urgent", "alerts", "work", 600)
    send("a")
    worker = start_worker("alerts,jobs")
    key = "strategies:{jobs}:state"
    wait_until(lambda: redis.client.hexists(key, "next_job_since"), "the worker has seen the job")
    redis.client.hincrby(key, "next_job_since", -60_000)
    worker.wait_for_line("serves alerts first. Start a worker with -Q jobs")
