"""The plugin points an existing app at its own Redis, and leaves the app as it was."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from celery import Celery, current_app
from celery.backends.redis import RedisBackend
from kombu import Exchange, Queue

from celery_strategies import Client, StrategiesError
from celery_strategies.testing import redirect, server
from celery_strategies.testing.worker import open_worker
from celery_strategies.upstream.app import unwrap_app
from tests.support.waiting import wait_until


@pytest.fixture
def temporary(_strategies_redis):
    return _strategies_redis


def add_task(app, **options):
    def work():
        return "done"

    return app.task(work, name="work", shared=False, **options)


def assert_runs(app, temporary, task):
    with open_worker(app, temporary) as worker:
        result = task.delay()
        assert len(worker.run()) == 1
        assert result.get(timeout=20) == "done"


@pytest.mark.parametrize("source", ["arguments", "namespace", "environment", "old names", "task"])
def test_the_real_redis_is_untouched_and_used_again_afterwards(
    redis, temporary, monkeypatch, source
):
    app, options = Celery("shop", set_as_current=False), {}
    if source == "arguments":
        app = Celery("shop", broker=redis.url, backend=redis.url, set_as_current=False)
    elif source == "namespace":
        names = ("BROKER_READ_URL", "BROKER_WRITE_URL", "RESULT_BACKEND")
        settings = SimpleNamespace(**{f"CELERY_{name}": redis.url for name in names})
        app.config_from_object(settings, namespace="CELERY")
    elif source == "environment":
        monkeypatch.setenv("CELERY_BROKER_URL", redis.url)
        monkeypatch.setenv("CELERY_RESULT_BACKEND", redis.url)
    elif source == "old names":
        app.config_from_object({"BROKER_URL": redis.url, "CELERY_RESULT_BACKEND": redis.url})
    else:
        app.conf.broker_url = redis.url
        options["backend"] = RedisBackend(app=app, url=redis.url)
    task = add_task(app, **options)
    task.apply_async(ignore_result=True)  # Fills the app's caches.
    task.backend.store_result("earlier", 1, "SUCCESS")
    before = sorted(redis.client.keys()), dict(app.conf.changes), dict(os.environ)

    assert_runs(app, temporary, task)
    assert (sorted(redis.client.keys()), dict(app.conf.changes), dict(os.environ)) == before
    task.apply_async(ignore_result=True)
    assert redis.client.llen("celery") == 2
    assert task.backend.get_state("earlier") == "SUCCESS"


@pytest.mark.parametrize(
    "settings",
    [
        {"CELERY_TASK_ALWAYS_EAGER": True, "CELERY_BROKER_URL": "memory://"},
        {"CELERY_RESULT_BACKEND": "cache+memory://"},
        {
            "CELERY_BROKER_URL": "rediss://:secret@127.0.0.1:1",
            "CELERY_BROKER_USE_SSL": {"ssl_cert_reqs": 2},
            "CELERY_BROKER_TRANSPORT_OPTIONS": {"global_keyprefix": "shop:", "sep": ":"},
            "CELERY_REDIS_BACKEND_USE_SSL": {"ssl_cert_reqs": 2},
            "CELERY_REDIS_PASSWORD": "secret",
        },
        {
            "CELERY_BROKER_URL": "sentinel://127.0.0.1:1;sentinel://127.0.0.1:2",
            "CELERY_BROKER_TRANSPORT_OPTIONS": {"master_name": "main"},
            "CELERY_RESULT_BACKEND": "sentinel://127.0.0.1:1",
            "CELERY_RESULT_BACKEND_TRANSPORT_OPTIONS": {"master_name": "main"},
        },
        dict.fromkeys(
            ["CELERY_BROKER_URL", "CELERY_RESULT_BACKEND"], "redis+cluster://127.0.0.1:1"
        ),
    ],
    ids=["eager", "other backend", "tls", "sentinel", "cluster"],
)
def test_the_settings_of_any_deployment_work(temporary, settings):
    app = Celery("shop", set_as_current=False)
    settings = {"CELERY_RESULT_BACKEND": "redis://127.0.0.1:1", **settings}
    app.config_from_object(SimpleNamespace(**settings), namespace="CELERY")
    task, backend_class = add_task(app), settings["CELERY_RESULT_BACKEND"]
    assert_runs(app, temporary, task)
    assert app.conf.result_backend == backend_class
    assert app.conf.task_always_eager == ("CELERY_TASK_ALWAYS_EAGER" in settings)


def test_a_test_inherits_nothing_from_the_previous_one(app, temporary):
    task = add_task(app)
    with open_worker(app, temporary):
        task.delay()
        app.control.rate_limit("work", "1/h")
    app.conf.strategies_fair_share = lambda job: "acme"
    with open_worker(app, temporary) as worker:
        task.delay()
        task.delay()
        assert [job.tenant for job in worker.run()] == ["acme", "acme"]


def test_queue_state_asks_the_server_of_the_moment(redis, temporary):
    """An app creates its ``Client`` once, so tests with and without the fixture share it."""
    with (
        Celery("shop", broker=redis.url, set_as_current=False) as app,
        closing(Client(app)) as queues,
    ):
        app.send_task("work")
        assert queues.get_backlog("celery").total == 1
        with open_worker(app, temporary):
            assert queues.get_backlog("celery").total == 0
        assert queues.get_backlog("celery").total == 1


@pytest.fixture
def publishes_outside_the_worker(redis):
    with Celery("shop", broker=redis.url, set_as_current=False) as app:

        def publish():
            with pytest.raises(StrategiesError, match="Request strategies_worker before"):
                app.send_task("work")

        publish()
        yield publish
        publish()


def test_no_fixture_and_no_other_app_publishes_to_the_real_redis(
    redis, publishes_outside_the_worker, worker
):
    publishes_outside_the_worker()
    assert redis.client.llen("celery") == 0


@pytest.mark.parametrize("settings", [{"broker_url": "memory://"}, {"task_always_eager": True}])
def test_another_app_may_run_jobs_without_a_server(worker, settings):
    with Celery("other", set_as_current=False) as other:
        other.conf.update(settings, task_default_queue="of the other app")
        add_task(other).delay()
        assert worker.queued() == []


def test_time_functions_that_outlive_a_test_are_real_again(app, temporary):
    """They remain in a module that the test has imported first, or are put back by an outer ``monkeypatch``."""
    with open_worker(app, temporary) as worker:
        worker.run(seconds=86400)
        kept_time, kept_sleep = time.time, time.sleep
    assert kept_time() < time.time() + 3600
    with open_worker(app, temporary):
        before = temporary.client.get("test clock")
        kept_sleep(0.001)
        assert temporary.client.get("test clock") == before


def test_the_server_ends_if_its_start_is_interrupted():
    started = []

    def interrupt(self):
        started.append(self)
        raise KeyboardInterrupt

    with (
        patch.object(server.ServerProcess, "is_ready", interrupt),
        pytest.raises(KeyboardInterrupt),
    ):
        server.TemporaryRedis()
    assert started[0].process.poll() == -signal.SIGKILL


def test_each_test_declares_its_exchanges_again(app, temporary):
    app.conf.task_queues = [Queue("orders", Exchange("shop", "topic"), routing_key="order.*")]
    task = add_task(app)
    for _ in range(2):
        with open_worker(app, temporary) as worker:
            assert worker.run() == []  # A worker changes the transport options, and so the pool.
            task.apply_async(queue="orders", exchange="shop", routing_key="order.new")
            assert len(worker.run()) == 1


def test_the_app_is_the_current_one_only_during_the_test(app, temporary):
    before = unwrap_app(current_app)
    with open_worker(app, temporary):
        assert redirect.get_current_app() is app
    assert unwrap_app(current_app) is before


def test_a_missing_app_is_explained(monkeypatch):
    monkeypatch.setattr(redirect, "current_app", Celery("default", set_as_current=False))
    with pytest.raises(StrategiesError, match="a fixture named strategies_app"):
        redirect.get_current_app()


def test_valkey_is_found_and_a_missing_or_failing_server_is_explained(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("REDIS_SERVER", raising=False)
    with pytest.raises(StrategiesError, match=r"nor valkey-server is on PATH.*brew install redis"):
        server.TemporaryRedis()
    (tmp_path / "valkey-server").write_text("#!/bin/sh\necho Bad directive\n")
    (tmp_path / "valkey-server").chmod(0o755)
    with pytest.raises(StrategiesError, match="valkey-server did not start:\nBad directive"):
        server.TemporaryRedis()


@pytest.mark.slow
def test_the_server_ends_with_a_test_process_that_is_killed():
    code = (
        "import os; from celery_strategies.testing.server import TemporaryRedis;"
        "server = TemporaryRedis(); print(server.folder, flush=True); os._exit(0)"
    )
    folder = Path(subprocess.check_output([sys.executable, "-c", code], text=True).strip())
    wait_until(lambda: not folder.exists(), "the server is killed, and its directory deleted")
