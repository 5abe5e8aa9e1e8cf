"""The guarantees hold when a signal or a lost connection interrupts the worker's own work."""

from __future__ import annotations

import signal
from functools import partial

import pytest
from celery import Celery

from tests.support.stored import get_failure_reasons
from tests.support.waiting import wait_until


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.system.faults.interruptions_project")


def test_a_cold_shutdown_may_interrupt_a_call_to_redis(app, broker, start):
    worker = start()
    app.control.broadcast("call_redis_slowly")
    wait_until(lambda: broker.client.info("clients")["blocked_clients"], "the call is in progress")
    worker.end(signal.SIGQUIT)


def test_a_job_that_a_cold_shutdown_cancels_is_not_reported_as_revoked(app, start, log):
    worker = start()
    job = app.send_task("slow_to_cancel")
    log.wait(1)
    worker.end(signal.SIGQUIT)
    assert job.state == "RETRY"


def test_terminating_with_sigusr1_raises_the_soft_time_limit(app, start, log, tmp_path):
    start()
    job = app.send_task("tidy")
    wait_until((tmp_path / "started").exists, "the job has started")
    job.revoke(terminate=True, signal="SIGUSR1")
    assert log.wait(1) == ["interrupted"]


def test_a_retry_during_a_warm_shutdown_survives_a_closed_connection(app, broker, start, log):
    worker = start(pool="threads", strategies_single_active_consumer=["jobs"])
    app.send_task("retry_once", (3,))
    log.wait(1)
    broker.client.client_kill_filter(_type="normal", skipme=True)
    worker.end()
    start(pool="threads", strategies_single_active_consumer=["jobs"])
    assert log.wait(2) == ["attempt 0", "attempt 1"]


def test_a_lost_job_that_had_succeeded_does_not_fail_after_a_backend_outage(
    redis, app, start_redis, start, log
):
    backend = start_redis()
    worker = start(pool="threads")
    job = app.send_task("hang", link_error=app.signature("errback"))
    log.wait(1)
    worker.end(signal.SIGKILL)
    Celery(backend=backend.url, set_as_current=False).backend.mark_as_done(job.id, None)
    backend.client.execute_command("ACL", "SETUSER", "default", "-get")
    worker = start(result_backend=backend.url, strategies_lease=2)
    worker.wait_for_line("Cannot report the end of job")
    backend.client.execute_command("ACL", "SETUSER", "default", "+get")
    wait_until(lambda: log.read()[1:] or not get_failure_reasons(redis), "the next attempt")
    assert log.read()[1:] == []
