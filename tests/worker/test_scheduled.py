"""``inspect scheduled`` lists what a stock worker would, also while no slot is free to schedule a job."""

from __future__ import annotations

import json

import pytest

from celery_strategies.broker.store import Store
from tests.support import signing
from tests.worker.execution.test_unverified import CALL, forge


def list_scheduled(worker):
    return [each["request"]["args"][0] for each in worker.control("scheduled")]


@pytest.fixture
def start_busy_worker(make_worker, send):
    def start(**settings):
        worker = make_worker("jobs,other", **settings)
        send("long", "jobs", "work", 600)
        worker.drain()
        assert worker.busy_slots == [0]
        return worker

    return start


def test_inspect_scheduled_lists_the_earliest_jobs_of_each_queue(
    clock, make_worker, send, monkeypatch, caplog
):
    monkeypatch.setattr("celery_strategies.worker.scheduled.MAX_JOBS", 4)
    for number in reversed(range(6)):
        send(f"a{number}", countdown=100 + number)
    send("b", "other", countdown=500)
    worker = make_worker("jobs,other")
    worker.drain()
    for _ in range(2):
        names = [each["request"]["args"][0] for each in worker.control("scheduled")]
        assert names == ["b", "a0", "a1", "a2"]
    assert caplog.text.count("inspect scheduled lists only 4 of 7 jobs") == 1
    monkeypatch.setattr("celery_strategies.worker.scheduled.MAX_BYTES", 2)
    assert len(worker.control("scheduled")) == 2


@pytest.mark.parametrize("fair_share", [False, True])
def test_a_busy_worker_lists_new_reminders(start_busy_worker, send, redis, fair_share):
    worker = start_busy_worker(strategies_fair_share=fair_share)
    send("a b", tenant="acme")
    send("late", tenant="acme", countdown=300)
    send("overdue", countdown=-1)
    send("early", tenant="bolt", countdown=100, task_id="same")
    send("low", priority=9, countdown=200, task_id="same")
    send("other", "other", countdown=50)
    assert list_scheduled(worker) == ["other", "early", "low", "late"]
    worker.run_sidecar()
    assert redis.client.llen("jobs") == (0 if fair_share else 5)
    assert list_scheduled(worker) == ["other", "early", "low", "late"]


def test_a_job_that_is_scheduled_during_the_command_is_listed_once(
    start_busy_worker, make_worker, send, monkeypatch
):
    worker = start_busy_worker()
    send("reminder", countdown=100)
    free, get_scheduled = make_worker(), Store.get_scheduled

    def schedule_first(*arguments):
        free.drain()
        return get_scheduled(*arguments)

    monkeypatch.setattr(Store, "get_scheduled", schedule_first)
    assert list_scheduled(worker) == ["reminder"]


@pytest.mark.parametrize("fair_share", [False, True])
def test_only_the_front_of_a_backlog_is_read(start_busy_worker, send, monkeypatch, fair_share):
    monkeypatch.setattr("celery_strategies.worker.scheduled.MAX_JOBS", 10)
    worker = start_busy_worker(strategies_fair_share=fair_share)
    send("near", countdown=100)
    send("a b c d")
    send("far", countdown=100)
    worker.run_sidecar()
    assert list_scheduled(worker) == ["near"]


def test_a_bad_message_hides_no_other_job(app, redis, start_busy_worker, send):
    worker = start_busy_worker()
    redis.client.lpush("jobs", "not JSON", '{"headers": {"eta": "2999-01-01T00:00:00"}}')
    app.send_task("unknown", countdown=100)
    send("pickled", countdown=100, serializer="pickle")
    send("reminder", countdown=100)
    assert list_scheduled(worker) == ["reminder"]


def test_a_job_with_a_wrong_signature_is_not_listed(app, redis, make_worker):
    app.conf.update(signing.SETTINGS, imports=[signing.__name__])
    headers = {"eta": "2999-01-01T00:00:00+00:00"}
    for content_type in (signing.CONTENT_TYPE, "application/json"):
        redis.client.lpush("jobs", forge(content_type, content_type, json.dumps(CALL), headers))
    app.send_task("work", ["honest"], countdown=100, serializer="signed")
    assert list_scheduled(make_worker()) == ["honest"]
