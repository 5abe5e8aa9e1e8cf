"""A rollback hands every job over to stock workers, also those of workers that are stopping or dead."""

from __future__ import annotations

import os
import signal
from functools import partial

import pytest

from celery_strategies.admin import Client
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from tests.support.waiting import wait_until
from tests.system.faults.conftest import get_child_pids, get_worker_keys, wait_until_done

TENANT = {"fair_key": "t"}


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.system.faults.rollback_project")


def get_registered(app):
    with connect(app) as store:
        [worker] = collect_snapshot(app, store).workers
    return worker


def wait_until_classified(redis):
    wait_until(lambda: not redis.client.llen("jobs"), "the jobs are in their subqueues")


def stop(app, worker):
    worker.begin_shutdown()
    wait_until(lambda: get_registered(app).stopping, "Redis knows that the worker is stopping")


@pytest.mark.parametrize(
    "ending", ["yields", "cold shutdown", "child is killed", "main process is killed", "crash"]
)
def test_the_backlog_does_not_wait_for_a_long_job_which_follows_with_its_checkpoint(
    app, redis, start, send, log, ending
):
    app.send_task("long", headers=TENANT, ignore_result=True)
    send("a b", tenant="t")
    worker = start(strategies_fair_share=True)
    log.wait(1)
    wait_until_classified(redis)
    worker.begin_shutdown()
    send("c", tenant="t")
    assert Client(app).rollback().moved == {"jobs": 2}
    start(stock=True, pool="solo")
    assert sorted(log.wait(4)) == ["a", "b", "c", "waits"]

    if ending == "yields":
        redis.client.set("gate", 1)
    elif ending == "child is killed":
        os.kill(*get_child_pids(worker), signal.SIGKILL)
    elif ending == "crash":
        worker.crash()
        Client(app).rollback()
    else:
        worker.process.send_signal(signal.SIGQUIT if ending == "cold shutdown" else signal.SIGKILL)
    worker.wait()
    assert log.wait(5)[4:] == [f"resumes {'after' if ending == 'yields' else 'before'} the gate"]
    wait_until_done(redis)
    assert not get_worker_keys(redis)
    assert not redis.client.exists("strategies:records", "strategies:messages")


@pytest.mark.parametrize("has_tenants", [False, True], ids=["no tenants", "tenants"])
@pytest.mark.parametrize("is_stopping", [False, True], ids=["running", "stopping"])
def test_the_late_acknowledged_job_of_a_killed_worker_is_handed_over(
    app, redis, start, log, has_tenants, is_stopping
):
    app.send_task("long", headers=TENANT, ignore_result=True)
    worker = start(strategies_fair_share=has_tenants or None)
    log.wait(1)
    if is_stopping:
        stop(app, worker)
    worker.crash()
    Client(app).rollback()
    assert redis.client.llen("jobs") == 1
    assert not get_worker_keys(redis)
    assert not redis.client.exists("strategies:records", "strategies:messages")
    start(stock=True, pool="solo")
    assert log.wait(2) == ["waits", "resumes before the gate"]
