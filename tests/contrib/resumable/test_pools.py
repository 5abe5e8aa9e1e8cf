"""Checkpoints in real workers. tests/contrib/resumable/test_checkpoints.py has the rules."""

from __future__ import annotations

import pytest
from celery import VERSION
from celery.exceptions import TimeLimitExceeded

from celery_strategies.admin.connection import connect
from tests.support.stored import get_failed
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PROJECT = "tests.contrib.resumable.project"


@pytest.mark.parametrize(
    ("pool", "task"),
    [
        ("prefork", "steps"),
        ("asyncio", "async_steps"),
        ("gevent", "steps"),
        ("threads", "steps"),
        ("solo", "steps"),
        ("eventlet", "steps"),
        ("asyncio", "steps"),
        ("prefork", "async_steps"),
        ("threads", "async_steps"),
        ("solo", "async_steps"),
    ],
)
def test_a_job_gives_way_moves_in_a_deploy_and_is_cancelled(
    app, start_worker, log, send, pool, task
):
    app.conf.update(strategies_fair_share=True, strategies_time_slice=0)
    old = start_worker(pool=pool, project=PROJECT)
    result = app.send_task(task, ["long"], headers={"fair_key": "a"})
    log.wait(2)
    send("short", tenant="b")
    wait_until(lambda: "short" in log.read()[:-1], "the long job has resumed")
    assert old.end() == 0
    count = len(log.read())
    start_worker(pool=pool, project=PROJECT)
    log.wait(count + 1)
    with connect(app) as store:
        store.revoke([result.id])
    wait_until(lambda: result.state == "REVOKED", "the job is cancelled")
    entries = log.read()
    numbers = [int(entry.split()[1]) for entry in entries if entry[-1].isdigit()]
    assert numbers == list(range(len(numbers)))
    assert (entries.count("long stops"), entries[-1]) == (3, "long stops")


@pytest.mark.parametrize(
    ("pool", "task"),
    [
        ("prefork", "hang"),
        ("gevent", "hang"),
        ("asyncio", "async_hang"),
    ],
)
def test_a_job_without_checkpoints_ends_at_its_timeout(app, start_worker, log, pool, task):
    start_worker(pool=pool, project=PROJECT)
    result = app.send_task(task)
    wait_until(result.ready, "the job has ended")
    assert (type(result.result), result.result.args) == (TimeLimitExceeded, (3,))
    assert log.read() == ["hangs"]


def test_a_job_resumes_after_its_process_has_died_until_it_is_found_to_be_poison(
    app, redis, start_worker, log
):
    start_worker(project=PROJECT, strategies_max_deliveries=3)
    app.send_task("poison")
    wait_until(lambda: get_failed(redis), "the job is a failed job")
    assert log.read() == ["poison 0", "poison 1", "poison 2", "poison 2"]
    if VERSION >= (5, 7):  # It has retry_on_worker_lost.
        result = app.send_task("crash")
        wait_until(result.ready, "the job has ended")
        assert result.result == "saved"
