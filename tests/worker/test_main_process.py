"""Responsibilities of a worker's main process."""

from __future__ import annotations

import time

import pytest

from celery_strategies.admin.connection import connect
from celery_strategies.broker.models import QueueSpec
from tests.support.waiting import wait_until

#: A project with a custom bootstep that logs on a timer, like a liveness check.
PROJECT_WITH_BOOTSTEP = """
from celery import bootsteps
from tests.support.project import app, redis, LOG

client = redis.Redis.from_url(app.conf.broker_url)

class Alive(bootsteps.StartStopStep):
    requires = {"celery.worker.components:Timer"}

    def start(self, worker):
        worker.timer.call_repeatedly(0.1, client.rpush, (LOG, "alive"))

    def stop(self, worker):
        pass

app.steps["worker"].add(Alive)
"""


def test_a_worker_that_starts_after_a_revoke_runs_no_revoked_job(
    app, clock, make_worker, log, send
):
    first = make_worker()
    jobs = [app.tasks["work"].apply_async([f"revoked {n}"], countdown=4) for n in range(3)]
    first.drain()
    first.control("revoke", task_id=[job.id for job in jobs])
    first.stop()
    send("last", countdown=4)
    make_worker().run_for(clock, 5)
    assert log.read() == ["last"]


def test_a_revoke_that_only_redis_knows_stops_only_earlier_jobs(
    app, redis, clock, make_worker, log
):
    """The worker has missed the command, or Celery's memory has forgotten it."""
    worker = make_worker()
    revoked = app.send_task("work", ["revoked"])
    with connect(app) as store:
        store.revoke([revoked.id, "later"], [QueueSpec("jobs")])
    clock.advance(10)
    app.send_task("work", ["later"], task_id="later")
    worker.drain()
    assert log.read() == ["later"]


@pytest.mark.parametrize("has_record", [True, False])
def test_a_revoked_job_does_not_run_after_days_of_waiting(
    app, clock, send, make_worker, log, has_record
):
    send("revoked", task_id="revoked", countdown=3 * 86_400, sent_at=time.time() - 1)
    send("other", countdown=3 * 86_400)
    if has_record:
        make_worker().drain()
    with connect(app) as store:
        store.revoke(["revoked"])
    clock.advance(3 * 86_400 + 1)
    worker = make_worker()
    worker.run_for(clock, 11)
    worker.drain()
    assert log.read() == ["other"]


def test_adding_a_queue_logs_a_short_message(app, start_worker, send, log):
    worker = start_worker()
    before = len(worker.log())
    for number in range(50):
        app.control.add_consumer(f"customer-{number}")
    send("last", "customer-49")
    log.wait(1)
    assert len(worker.log()) - before < 50 * 200


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_timers_of_custom_bootsteps_survive_a_lost_connection(
    redis, app, start_worker, tmp_path, log, pool
):
    (tmp_path / "with_step.py").write_text(PROJECT_WITH_BOOTSTEP)
    worker = start_worker(project="with_step", pool=pool)
    log.wait(2)
    redis.client.execute_command("CLIENT", "KILL", "SKIPME", "yes")
    worker.wait_for_line("pidbox: Connected" if pool == "gevent" else "Connected to", count=2)
    log.wait(len(log.read()) + 20)


def test_a_revoke_that_redis_refuses_is_logged_and_not_applied_later(
    start_redis, make_worker, caplog
):
    server = start_redis(keep=False)
    worker = make_worker(broker_url=server.url)
    server.client.execute_command("ACL", "SETUSER", "default", "-zrangebylex")
    worker.control("revoke", task_id="first")
    assert "Cannot store 1 revoked task ids" in caplog.text
    server.client.execute_command("ACL", "SETUSER", "default", "+zrangebylex")
    worker.control("revoke", task_id="second")
    assert server.client.zrange("strategies:revoked", 0, -1) == ["second"]


def test_waiting_jobs_stay_revoked_in_recycled_children(app, start_worker, send, log):
    app.conf.broker_transport_options = {"global_keyprefix": "app:", "sep": ":"}
    start_worker(worker_max_tasks_per_child=1)
    app.control.cancel_consumer("jobs", reply=True, limit=1, timeout=20)
    wait_until(lambda: not any(app.control.inspect(limit=1, timeout=20).active_queues().values()))
    for name in ("a", "revoked1", "b", "revoked2", "c"):
        send(name, task_id=name)
    app.control.revoke(["revoked1", "revoked2"], reply=True, limit=1, timeout=20)
    app.control.add_consumer("jobs")
    assert log.wait(3) == ["a", "b", "c"]


@pytest.mark.slow
def test_a_child_connects_although_another_thread_was_connecting_during_the_fork(
    start_worker, send, log
):
    start_worker(project="tests.worker.fork_project")
    send("job")
    assert log.wait(1, timeout=10) == ["job"]
