"""Fixtures for all tests: a Redis server, the project's app, workers, and what their tasks have written."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from click.testing import CliRunner

from celery_strategies.cli import strategies
from tests.support.project import LOG, make_app
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import Worker


@pytest.fixture(scope="session")
def session_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """The server that all tests of a process share."""
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    yield server
    server.close()


@pytest.fixture
def redis(session_redis: RedisServer) -> RedisServer:
    """A Redis server with nothing in it. Leave it running: ``start_redis`` has others."""
    session_redis.client.flushall()
    return session_redis


@pytest.fixture
def start_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., RedisServer]]:
    """Start a server that the test may stop, with the options of :class:`RedisServer`."""
    servers = []

    def start(*options: str, keep: bool = True) -> RedisServer:
        servers.append(RedisServer(tmp_path_factory.mktemp("redis"), *options, keep=keep))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


@pytest.fixture
def app(redis: RedisServer) -> Iterator[Celery]:
    """The project's app, new for each test. Workers that start later have its settings, too."""
    app = make_app(redis.url, {"broker_url": redis.url, "result_backend": redis.url})
    app.finalize()  # From then on its configuration tells what was set.
    yield app
    if results := getattr(app._backend, "result_consumer", None):
        # With Celery 5.6, a result that is collected during a later test would connect again to unsubscribe.
        results.stop()
        results._pubsub = None
    app.close()


@pytest.fixture
def send(app: Celery) -> Callable[..., None]:
    """Queue a job for each name of a line: ``send("a1 a2", "alerts")``."""

    def send(
        names: str,
        queue: str = "jobs",
        task: str = "work",
        *arguments: Any,
        tenant: str | None = None,
        weight: float = 1,
        **options: Any,
    ) -> None:
        if tenant:
            options["headers"] = {"fair_key": tenant, "fair_weight": weight}
        for name in names.split():
            app.tasks[task].apply_async((name, *arguments), queue=queue, **options)

    return send


class Log:
    """What the tasks have written, the oldest first."""

    def __init__(self, server: RedisServer) -> None:
        self.server = server

    def read(self) -> list[str]:
        return self.server.client.lrange(LOG, 0, -1)

    def wait(self, count: int, timeout: float = 20) -> list[str]:
        """Return all entries, once there are so many."""
        try:
            wait_until(lambda: len(self.read()) >= count, f"{count} log entries", timeout)
        except AssertionError as error:
            raise AssertionError(f"{error}; there are {self.read()}") from None
        return self.read()


@pytest.fixture
def log(redis: RedisServer) -> Log:
    return Log(redis)


@pytest.fixture
def start_worker(
    redis: RedisServer, app: Celery, tmp_path: Path
) -> Iterator[Callable[..., Worker]]:
    """Start a worker: ``start_worker("alerts,reports", slots=2, pool="threads", strategies_strategy="max_len")``.

    Names with an underscore are settings; they are added to those of the app. All else goes to :class:`Worker`.
    """
    workers = []

    def start(queues: str = "jobs", *options: str, **more: Any) -> Worker:
        names = [name for name in more if "_" in name]
        settings = {**app.conf.changes, **{name: more.pop(name) for name in names}}
        workers.append(Worker(tmp_path, redis.url, settings, queues, *options, **more))
        return workers[-1]

    yield start
    for worker in workers:
        worker.close()
        print(f"--- {worker.name}\n{worker.log()}")  # pytest shows it if the test has failed.


@pytest.fixture
def command(app: Celery) -> Callable[..., str]:
    """Call ``celery strategies`` in this process: ``command("pause jobs", exit_code=1)``. Returns what it prints."""

    def call(line: str, exit_code: int = 0) -> str:
        result = CliRunner().invoke(strategies, shlex.split(line), obj=SimpleNamespace(app=app))
        assert result.exit_code == exit_code, result.output
        return result.output

    return call
