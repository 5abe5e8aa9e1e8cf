"""Responsibilities of a worker's main process."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until
from tests.support.worker import wait_for_remote_control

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
    redis, app, start_worker, log, send
):
    first = wait_for_remote_control(app, start_worker())
    jobs = [app.tasks["work"].apply_async([f"revoked {n}"], countdown=4) for n in range(3)]
    app.control.revoke([job.id for job in jobs])
    wait_until(lambda: redis.client.zcard("strategies:revoked") == 3, "the revokes are stored")
    first.end()
    send("last", countdown=4)
    start_worker()
    assert log.wait(1) == ["last"]


def test_a_revoke_is_stored_until_its_job_is_due(redis, app, start_worker):
    wait_for_remote_control(app, start_worker())
    job = app.tasks["work"].apply_async(["tomorrow"], countdown=86_400)
    wait_until(lambda: redis.client.exists("strategies:{jobs}:scheduled"), "the job is scheduled")
    job.revoke()
    wait_until(lambda: redis.client.ttl("strategies:revoked") > 86_400, "the revoke is stored")


def test_solo_worker_reserves_one_job_regardless_of_concurrency(redis, start_worker, send, log):
    send("first second third", "jobs", "late", 60)
    start_worker("jobs", "--autoscale=10,3", pool="solo", slots=10)
    assert log.wait(1) == ["first"]
    assert (redis.client.hlen("unacked"), redis.client.llen("jobs")) == (1, 2)


def test_adding_a_queue_logs_a_short_message(app, start_worker, send, log):
    worker = wait_for_remote_control(app, start_worker())
    before = len(worker.log())
    for number in range(50):
        app.control.add_consumer(f"customer-{number}")
    send("last", "customer-49")
    log.wait(1)
    assert len(worker.log()) - before < 50 * 200


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_timers_of_custom_bootsteps_survive_a_lost_connection(
    redis, app, start_worker, tmp_path, log, pool
):
    (tmp_path / "with_step.py").write_text(PROJECT_WITH_BOOTSTEP)
    worker = wait_for_remote_control(app, start_worker(project="with_step", pool=pool))
    log.wait(2)
    redis.client.execute_command("CLIENT", "KILL", "SKIPME", "yes")
    worker.wait_for_line("pidbox: Connected" if pool == "gevent" else "Connected to", count=2)
    log.wait(len(log.read()) + 20)


def test_a_revoke_that_redis_refuses_is_logged_and_stored_with_the_next(
    start_redis, app, start_worker
):
    server = start_redis(keep=False)
    app.conf.broker_url = server.url
    worker = wait_for_remote_control(app, start_worker())
    server.client.execute_command("ACL", "SETUSER", "default", "-zrevrange")
    app.control.revoke("first")
    worker.wait_for_line("Cannot store 1 revoked task ids")
    server.client.execute_command("ACL", "SETUSER", "default", "+zrevrange")
    app.control.revoke("second")
    wait_until(lambda: server.client.zcard("strategies:revoked") == 2, "both revokes are stored")


def test_waiting_jobs_stay_revoked_in_recycled_children(app, start_worker, send, log):
    app.conf.broker_transport_options = {"global_keyprefix": "app:", "sep": ":"}
    wait_for_remote_control(app, start_worker(worker_max_tasks_per_child=1))
    app.control.cancel_consumer("jobs", reply=True, limit=1, timeout=20)
    wait_until(lambda: not any(app.control.inspect(limit=1, timeout=20).active_queues().values()))
    for name in ("a", "revoked1", "b", "revoked2", "c"):
        send(name, task_id=name)
    app.control.revoke(["revoked1", "revoked2"], reply=True, limit=1, timeout=20)
    app.control.add_consumer("jobs")
    assert log.wait(3) == ["a", "b", "c"]


def test_a_child_connects_although_another_thread_was_connecting_during_the_fork(
    start_worker, send, log
):
    start_worker(project="tests.worker.fork_project")
    send("job")
    assert log.wait(1, timeout=10) == ["job"]
