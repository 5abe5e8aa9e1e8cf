"""What tasks report with ``update_state`` is shown, and no result backend can break the display."""

from __future__ import annotations

import sys
import threading
from contextlib import closing
from threading import Event, Thread
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
from celery.backends.redis import RedisBackend
from celery.backends.rpc import RPCBackend

from celery_strategies import Client, JobState
from celery_strategies.admin.jobs import custom_states
from celery_strategies.admin.jobs.custom_states import StoredState, parse_stored_state
from celery_strategies.upstream import app as upstream
from tests.support.client import Progress, get_progress
from tests.support.progress import set_checkpoint
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("patient_backend")


@pytest.fixture
def jobs(app, store, send, fake_worker):
    """The API, while the jobs a and b are running. They have reported 25 % and 75 %."""
    worker = fake_worker()
    for slot, (name, current) in enumerate({"a": 1, "b": 3}.items()):
        send(name, task_id=name)
        worker.fetch(slot)
        meta = {"current": current, "total": 4, "user": "ann@example.com"}
        app.tasks["work"].update_state(name, "UPLOADING", meta)
    return Client(app)


def read(jobs):
    """Return the progress of each job, or "unknown"."""
    return {
        job.id: "unknown" if job.is_custom_state_unknown else job.progress
        for job in jobs.list_jobs().jobs
    }


@pytest.mark.parametrize(
    ("meta", "progress"),
    [
        ({"current": 1, "total": 4}, 0.25),
        ({"done": 1, "total": 4}, 0.25),
        ({"progress": 1, "total": 4}, 0.25),
        ({"progress": 0.25}, 0.25),
        ({"progress": 25}, 0.25),
        ({"progress": 25.0}, 0.25),
        ({"progress": 1}, 0.01),
        ({"progress": 1.0}, 1),
        ({"percent": 0.5}, 0.005),
        # As celery-progress stores it.
        ({"pending": False, "current": 1, "total": 4, "percent": 25.0, "description": ""}, 0.25),
        ({"current": 5, "total": 4}, 1),
        ({"current": 0, "total": 4}, 0),
        ({"current": 0, "total": 0}, None),
        ({"total": 4}, None),
        ({"current": 10**400, "total": 4}, None),
        ({"progress": float("nan")}, None),
        ({"progress": -1}, None),
        ({"progress": True}, None),
        ({"progress": "half"}, None),
        ("half", None),
        (None, None),
    ],
)
def test_the_common_shapes_of_progress_are_understood(meta, progress):
    assert parse_stored_state({"status": "PROGRESS", "result": meta}) == StoredState(
        "PROGRESS", progress
    )


@pytest.mark.parametrize(
    ("state", "report"),
    [
        ("STARTED", StoredState(None, 0.5)),
        (None, StoredState(None, 0.5)),
        ("SUCCESS", StoredState(outcome="SUCCESS")),
        ("RETRY", StoredState()),
        ("X" * 1000, StoredState("X" * 60, 0.5)),
    ],
    ids=lambda value: str(value)[:8],
)
def test_only_custom_states_are_named_and_a_result_is_no_progress(state, report):
    assert parse_stored_state({"status": state, "result": {"percent": 50}}) == report


@pytest.mark.usefixtures("jobs")
def test_the_commands_and_the_api_show_the_name_and_the_progress_and_nothing_else(app, command):
    assert "25 % UPLOADING; on web1" in command("jobs list")
    assert "progress   75 % UPLOADING" in command("explain b")
    assert "ann@" not in command("jobs list --json") + command("explain a")
    with closing(Client(app)) as queues:
        assert get_progress(queues, "a") == Progress(JobState.RUNNING, 0.25, False, "UPLOADING")


def test_a_checkpoint_takes_precedence_and_an_earlier_attempt_is_ignored(app, redis, send, store):
    for name in ("yielded", "requeued"):
        send("a", task_id=name)
        app.backend.store_result(name, {"percent": 10}, "UPLOADING")
    set_checkpoint(redis, "yielded", 0.5, yielded_ago=1)
    listed = Client(app).list_jobs().jobs
    assert [(job.progress, job.custom_state) for job in listed] == [
        (0.5, "UPLOADING"),
        (None, None),
    ]


def test_the_number_of_reads_is_bounded(jobs, monkeypatch, command):
    monkeypatch.setattr(custom_states, "MAX_READS", 1)
    assert read(jobs) == {"a": 0.25, "b": "unknown"}
    assert "Could not read the result backend for 1 job" in command("jobs list")


def test_a_state_that_cannot_be_decoded_affects_only_its_job(app, jobs, redis, command):
    redis.client.set(app.backend.get_key_for_task("a"), "{")
    assert read(jobs) == {"a": "unknown", "b": 0.75}
    assert "unknown: could not read the result backend" in command("explain a")


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        (None, None),
        ("disabled", None),
        ("rpc://", None),
        ("redis://127.0.0.1:1", "unknown"),
        ("no.such:Backend", "unknown"),
    ],
)
def test_jobs_are_listed_with_any_backend(app, jobs, url, expected):
    with (
        patch.dict(app.conf.changes, result_backend=url),
        patch.object(app, "_local", type(app._local)()),
        patch.object(RPCBackend, "get_task_meta", side_effect=AssertionError),
    ):
        assert read(jobs) == {"a": expected, "b": expected}


def test_a_backend_that_hangs_is_not_asked_again_until_it_answers(jobs, monkeypatch):
    is_asked, answer, join = Event(), Event(), Thread.join

    def hang(key):
        is_asked.set()
        answer.wait()

    def join_once_asked(thread, seconds):
        wait_until(is_asked.is_set)
        join(thread, seconds)

    with (
        patch.object(RedisBackend, "get", side_effect=hang) as get,
        monkeypatch.context() as patches,
    ):
        patches.setattr(custom_states, "READ_TIMEOUT", 0)
        patches.setattr(custom_states._Read, "join", join_once_asked)
        try:
            assert read(jobs) == read(jobs) == {"a": "unknown", "b": "unknown"}
        finally:
            answer.set()
        wait_until(lambda: custom_states._Read not in map(type, threading.enumerate()))
        assert get.call_count == 1
    assert read(jobs) == {"a": 0.25, "b": 0.75}


def test_reads_share_one_backend_and_leave_no_connection_of_django_open(app, jobs, monkeypatch):
    connections = Mock()
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    with patch.object(app, "_local", type(app._local)()):
        read(jobs)
        backend = upstream.get_existing_backend(app)
        read(jobs)
        assert app.backend is backend
    backend.client.connection_pool.disconnect()
    assert connections.close_all.call_count == 2
