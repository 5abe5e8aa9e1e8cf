"""Celery's main features work with the installed Celery, Kombu, billiard and redis-py. Every row of tox runs this."""

from __future__ import annotations

import os
import re
import signal
from functools import partial

import pytest
from celery import chord
from celery.exceptions import (
    NotRegistered,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from kombu import Exchange, Queue

from tests.support.waiting import wait_until

PROJECT = """
import sys, time
from kombu import Exchange, Queue
from tests.support.project import app, write

app.conf.task_queues = (Queue("jobs"), Queue("all", Exchange("all", type="fanout")))

@app.task(name="total", ignore_result=False)
def total(numbers):
    return sum(numbers)

@app.task(name="hang", ignore_result=False)
def hang():
    write("hanging")
    time.sleep(60)

@app.task(name="exit", ignore_result=False)
def call_exit():
    sys.exit(3)
"""


@pytest.fixture
def start(start_worker, tmp_path):
    (tmp_path / "features.py").write_text(PROJECT)
    return partial(
        start_worker, "", "-E", project="features", slots=2, strategies_unknown_task_grace=0
    )


def get_error(result):
    wait_until(result.ready, "the job has ended")
    return type(result.result)


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "asyncio", "gevent"])
def test_workflows_retries_broadcasts_and_failures(redis, app, start, send, log, pool):
    worker = start(pool=pool)
    add = app.tasks["add"]
    result = chord([add.s(1, 2), add.s(3, 4)], app.signature("total")).apply_async()
    assert result.get(timeout=20) == 10
    send("retried", "jobs", "again", 1)
    log.wait(2)
    wait_until(lambda: redis.client.publish("/0.all/jobs", ""), "the worker has subscribed")
    app.tasks["work"].apply_async(
        ("all",), queue=Queue("all", Exchange("all", type="fanout"), routing_key="jobs")
    )
    assert log.wait(3) == ["retried", "retried", "all"]
    assert get_error(app.send_task("no.such.task")) is NotRegistered
    assert get_error(app.send_task("exit")) is WorkerLostError
    assert worker.end() == 0
    assert redis.client.zcard("strategies:{jobs}:failed") == 2  # The two that have failed.


def test_time_limits_deaths_and_revokes(app, start, send, log):
    worker = start()
    assert get_error(app.send_task("hang", soft_time_limit=0.5)) is SoftTimeLimitExceeded
    assert get_error(app.send_task("hang", time_limit=0.5)) is TimeLimitExceeded
    send("dies", task="die")
    log.wait(4)
    job = app.send_task("hang")
    log.wait(5)
    active = app.control.inspect(limit=1, timeout=10).active()[worker.name]
    assert job.id in [request["id"] for request in active]
    job.revoke(terminate=True)
    wait_until(lambda: job.state == "REVOKED", "the job is revoked")


@pytest.mark.slow
def test_a_worker_survives_a_lost_connection_and_requeues_at_a_cold_shutdown(
    redis, app, start, send, log
):
    worker = start()
    send("running", "jobs", "late", 60)
    log.wait(1)
    for kind in ("normal", "pubsub"):
        redis.client.client_kill_filter(_type=kind, skipme=True)
    worker.wait_for_line("Connected to", count=2)
    worker.wait_for_ping()
    send("next")
    assert log.wait(2) == ["running", "next"]
    worker.end(signal.SIGQUIT)
    assert redis.client.llen("jobs") == 1


def test_a_row_of_tox_runs_the_server_in_its_name(redis):
    row = re.search(r"-(redis|valkey)(\d+)$", os.environ.get("TOX_ENV_NAME", ""))
    if not row:
        pytest.skip("run by the rows of tox")
    server, digits = row.groups()
    assert redis.client.info()[f"{server}_version"].split(".")[: len(digits)] == list(digits)
