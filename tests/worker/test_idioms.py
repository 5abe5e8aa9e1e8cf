"""Common uses of Celery's extension points have the same effect on a stock worker and on a strategies worker."""

from __future__ import annotations

from datetime import datetime, timezone
from decimal import Decimal
from functools import partial
from uuid import uuid4

import pytest

from tests.support.waiting import wait_until


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.worker.idioms_project")


def call(app, command, **arguments):
    """Run a remote control command of the project, and wait until it is done."""
    [reply] = app.control.broadcast(command, arguments, reply=True, limit=1, timeout=20)
    assert list(reply.values()) == ["done"]


def test_headers_and_task_ids_keep_their_types(app, start, stock, log):
    task_id = uuid4()
    headers = {"user": uuid4(), "at": datetime.now(timezone.utc), "price": Decimal("1.5")}
    app.send_task("describe_request", task_id=task_id, headers=headers, ignore_result=True)
    start(stock=stock)
    assert log.wait(1) == [repr([task_id, headers])]


@pytest.mark.parametrize("pool", ["prefork", "solo"], ids=["child dies", "worker dies"])
def test_a_lost_job_whose_id_is_a_uuid_takes_the_failure_path(app, start, log, pool):
    task_id, errback = uuid4(), app.signature("errback")
    first = start(pool=pool)
    app.send_task("crash", task_id=task_id, link_error=errback, ignore_result=True)
    if pool == "solo":
        first.wait()
        start()
    assert log.wait(1) == [f"{task_id!r} WorkerLostError"]


def test_a_uuid_can_be_revoked_and_explained(redis, app, start, send, log, command):
    revoked, scheduled = uuid4(), uuid4()
    start()
    app.control.revoke(revoked, reply=True, limit=1, timeout=20)
    assert redis.client.zrange("strategies:revoked", 0, -1) == [str(revoked)]
    send("revoked", task_id=revoked)
    send("scheduled", task_id=scheduled, countdown=3600)
    send("last")
    assert log.wait(1) == ["last"]
    assert "is scheduled to run in" in command(f"explain {scheduled}")


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_no_job_starts_before_the_receivers_of_worker_ready_return(start, stock, send, log, pool):
    send("a")
    start(stock=stock, pool=pool, preparation_seconds=0.5)
    assert log.wait(2) == ["prepared", "a"]


def test_a_custom_command_can_revoke_a_job(app, start, stock, send, log):
    start(stock=stock)
    call(app, "revoke_quietly", task_id="unwanted")
    send("revoked", task_id="unwanted")
    send("last")
    assert log.wait(1) == ["last"]


def test_a_custom_command_can_register_a_task(app, start, stock, log):
    start(stock=stock, pool="threads", strategies_unknown_task_grace=0)
    call(app, "register_task")
    app.send_task("registered late", ("a",), ignore_result=True)
    assert log.wait(1) == ["a"]


def test_a_job_can_shut_down_its_solo_worker(redis, app, start, stock, send, log):
    app.tasks["work"].delay("shut down")
    send("next")
    worker = start(stock=stock, pool="solo", wait=False)
    log.wait(1, timeout=90)
    assert worker.wait() == 0
    assert (log.read(), redis.client.llen("jobs")) == (["shut down"], 1)


def test_a_base_exception_in_a_greenlet_fails_only_its_job(app, start, send, log):
    result = app.send_task("interrupt")
    worker = start(pool="gevent")
    wait_until(lambda: result.state == "FAILURE", "the job has failed")
    send("a")
    assert log.wait(1) == ["a"]
    assert worker.end() == 0
