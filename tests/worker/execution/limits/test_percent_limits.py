"""Percent limits on workers, and what operators see of them."""

from __future__ import annotations

import json

import pytest

from celery_strategies import ImproperlyConfigured, limit
from celery_strategies.admin import Client
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.explain import explain_job
from celery_strategies.settings import load_settings

EXPORTS = {"queues": {"exports": {"to": "75%"}}}


def test_slow_exports_cannot_take_every_slot_from_mail(send, make_worker, log):
    send("e1 e2 e3 e4 e5 e6 e7 e8", "exports", "work", 3600)
    first = make_worker("exports,mail", slots=4, strategies_limits=EXPORTS)
    first.drain()
    send("m1 m2", "mail")
    first.drain()
    assert log.read() == ["e1", "e2", "e3", "m1", "m2"]
    second = make_worker("exports,mail", slots=4)
    second.drain()
    assert log.read()[5:] == ["e4", "e5", "e6"]
    second.stop()
    first.finish(first.busy_slots[0])
    first.drain()
    assert log.read()[8:] == ["e7"]


def test_a_limit_follows_added_and_cancelled_consumers(send, make_worker, log):
    first = make_worker("exports", slots=4, strategies_limits=EXPORTS)
    second = make_worker("mail", slots=4)
    send("e1 e2 e3 e4 e5", "exports", "work", 3600)
    first.drain()
    assert len(first.busy_slots) == 3
    for command, expected in (("add_consumer", 4), ("cancel_consumer", 3)):
        second.control(command, queue="exports")
        second.run_sidecar()
        if command == "cancel_consumer":
            first.finish(0)
        first.drain()
        assert len(first.busy_slots) == expected


def test_operators_see_the_percentage_and_its_value(app, command, send, make_worker):
    worker = make_worker("exports", slots=4)
    assert "concurrency 75%" in command("set-limit --queue exports --to 75%")
    send("e1 e2 e3", "exports", "work", 3600)
    send("e4", "exports", task_id="last")
    worker.drain()
    assert "3 (75%)" in command("limits")
    [shown] = json.loads(command("limits --json"))
    assert (shown["concurrency"], shown["percent"]) == (3, 75)
    with connect(app) as store:
        job = Client(app).get_job("last")
        reason, _author = explain_job(store, collect_snapshot(app, store), job).reasons
    assert reason.message.startswith("exports is at its concurrency limit of 3 (75%)")


def test_a_percentage_does_not_hold_back_the_autoscaling_signal(app, send, make_worker):
    def count_ready() -> int:
        with connect(app) as store:
            snapshot = collect_snapshot(app, store)
        return snapshot.count_ready_jobs(snapshot.queues["exports"])

    limits = {**EXPORTS, "tenants": {"*": {"to": "50%"}}}
    worker = make_worker("exports", slots=4, strategies_limits=limits)
    send("a " * 10, "exports", "work", 3600, tenant="acme")
    worker.drain()
    assert count_ready() == 8
    worker.stop()
    assert count_ready() == 8


def test_remote_control_sets_a_percentage(send, make_worker):
    worker = make_worker(slots=4)
    assert "ok" in worker.control("set_limit", queue="jobs", to="50%")
    assert (
        "must be an integer for a task"
        in worker.control("set_limit", task="work", to="5%")["error"]
    )
    send("a b c", "jobs", "work", 60)
    worker.drain()
    assert len(worker.busy_slots) == 2


def test_a_task_limit_cannot_be_a_percentage(app):
    refusal = pytest.raises(ImproperlyConfigured, match=r"'75%'.*route the task to a queue")
    with refusal:
        limit(to="75%")
    with refusal:
        load_settings({"strategies_limits": {"tasks": {"work": {"to": "75%"}}}})
    with refusal:
        Client(app).set_limit(task="work", to="75%")


@pytest.mark.parametrize("to", ["0%", "101%", "75", "75 %", "-5%", "%", "nan%", 0.75, True])
def test_an_invalid_percentage_is_refused(to):
    with pytest.raises(ImproperlyConfigured, match="or a percentage up to 100 such as '75%'"):
        load_settings({"strategies_limits": {"queues": {"exports": {"to": to}}}})


@pytest.mark.parametrize("rule", ["75", "0%", 0.75])
def test_the_python_api_refuses_a_rule_that_would_be_ignored(app, rule):
    with pytest.raises(ImproperlyConfigured, match="percent"):
        Client(app).set_limit(queue="jobs", to=rule)
