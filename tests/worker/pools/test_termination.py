"""The main thread terminates a job, and the watchdog thread finds its child dead before that has been recorded."""

from __future__ import annotations

import json
import signal
from concurrent.futures import ThreadPoolExecutor, wait
from unittest.mock import Mock

import pytest
from billiard.exceptions import Terminated

from celery_strategies.worker.execution.failures import capture_exception
from celery_strategies.worker.execution.requests import DetachedJob


@pytest.fixture
def store(app, monkeypatch):
    """Replaces the call that stores the state ``REVOKED``."""
    store = Mock()
    monkeypatch.setattr(type(app.backend), "mark_as_revoked", store)
    return store


@pytest.fixture
def running(app, redis):
    """The main process's request for a running job."""
    app.send_task("work", ["job"], queue="jobs")
    request = DetachedJob(app, "worker", json.loads(redis.client.rpop("jobs"))).request
    request.time_start = 1
    return request


def report_exit(request):
    request.on_failure(capture_exception(Terminated(-signal.SIGTERM)))


def test_a_termination_is_recorded_once_if_the_result_backend_is_slow(running, store):
    reports = []

    def store_slowly(*args, **kwargs):
        store.side_effect = None
        reports.append(watchdog.submit(report_exit, running))
        wait(reports, timeout=0.2)  # A correct report cannot end before this call.

    store.side_effect = store_slowly
    with ThreadPoolExecutor(1) as watchdog:
        running.terminate(Mock())
    reports[0].result()
    assert store.call_count == 1


def test_a_termination_is_recorded_once_if_the_exit_is_reported_first(running, store):
    running.terminate(Mock(terminate_job=lambda *_: report_exit(running)))
    assert store.call_count == 1


def test_the_exit_records_a_termination_that_could_not_be_stored(running, store):
    store.side_effect = [ConnectionError, None]
    with pytest.raises(ConnectionError):
        running.terminate(Mock())
    report_exit(running)
    assert store.call_count == 2
    assert running.acknowledged
