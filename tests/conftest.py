"""Shared fixtures: a Redis server, the test project's app, workers, and the log that tasks write."""

from __future__ import annotations

import gc
import os
import shlex
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from celery import Celery
from celery.backends.redis import RedisBackend
from click.testing import CliRunner
from kombu import pools
from redis import VERSION as REDIS_PY_VERSION
from redis import Redis
from redis.client import PubSub

from celery_strategies.admin.cli import strategies
from celery_strategies.admin.diagnosis import doctor
from celery_strategies.publishing import validation
from celery_strategies.utils import override_item
from celery_strategies.worker import checks
from tests.support.clock import Clock
from tests.support.in_process import InProcessWorker
from tests.support.project import LOG, make_app
from tests.support.redis_server import IS_KVROCKS, RedisServer
from tests.support.scheduling import Scheduling, sort_longest_first
from tests.support.waiting import wait_until
from tests.support.worker import Worker
from tools.environment import NO_VENV

#: A test is marked slow if it uses one of these fixtures, which start programs, or is in one of these directories.
SLOW_FIXTURES = {
    "browser",
    "run_cli",
    "shared_worker",
    "start_dashboard",
    "start_program",
    "start_worker",
}
SLOW_DIRECTORIES = {"cluster", "compatibility", "deploy", "faults", "neighbours", "smoke"}
#: Collected only if named on the command line. The first two need what their tox environments install, and the random
#: checker may fail without any change, so it is no gate.
collect_ignore = ["system/bare", "system/neighbours", "system/checker/test_seeds.py"]
#: Many tests wait for the end of a lease. A test gets the default with ``strategies_lease=None``.
SHORT_LEASE = {"strategies_lease": 10}


def pytest_configure(config: pytest.Config) -> None:
    """Prepare a process for running tests."""
    # The scripts that tests start must use the environment under test instead of .venv.
    os.environ[NO_VENV] = "1"
    if hasattr(config, "workerinput"):
        # Linux divides the CPUs among sessions first (autogroups, in sched(7)), and each worker, sidecar and Redis has
        # its own. In one session, all of xdist's processes and their browsers would get as much as a single worker.
        os.setsid()


def pytest_xdist_auto_num_workers() -> int:
    """Make ``-n auto`` start two processes per CPU, because tests spend much of their time waiting."""
    return min(2 * (os.cpu_count() or 1), 16)


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Scheduling | None:
    """Replace the scheduler of ``--dist=loadfile``."""
    return Scheduling(config, log) if config.getvalue("dist") == "loadfile" else None


@pytest.hookimpl(trylast=True)  # After the selection by markers.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Under xdist, start with the files that take longest."""
    if hasattr(config, "workerinput"):
        sort_longest_first(items)


def pytest_collection_finish() -> None:
    """Spare the garbage collector the modules and the collected tests, which live until the end."""
    gc.collect()
    gc.freeze()


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark a test as slow if its fixtures or its directory imply that."""
    if SLOW_FIXTURES.intersection(item.fixturenames) or item.path.parent.name in SLOW_DIRECTORIES:
        item.add_marker("slow")


def get_parameters(item: pytest.Function) -> dict[str, Any]:
    """Return a test's parameters, including those of its fixtures."""
    return item.callspec.params if hasattr(item, "callspec") else {}


@pytest.fixture(autouse=True)
def ignore_persistence(monkeypatch: pytest.MonkeyPatch) -> None:
    """The tests' servers keep nothing on disk, which every run of the checks would report."""
    monkeypatch.delitem(checks.registry.CHECKS, checks.server.check_persistence)


@pytest.fixture(autouse=True)
def ignore_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the older packages of the tox matrix, every run of ``doctor`` would recommend upgrades."""
    monkeypatch.setattr(doctor, "check_versions", list)


@pytest.fixture(autouse=(5, 3) <= REDIS_PY_VERSION[:2] < (6, 4))
def reentrant_pubsub(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the lock of later redis-py versions. See https://github.com/celery/celery/issues/10477.

    If a test's ``AsyncResult`` is garbage-collected during a subscription, it unsubscribes under the same lock.
    """
    initialize = PubSub.__init__

    def replace_lock(self: PubSub, *args: Any, **options: Any) -> None:
        initialize(self, *args, **options)
        vars(self)["_lock"] = threading.RLock()

    monkeypatch.setattr(PubSub, "__init__", replace_lock)


@pytest.fixture(autouse=IS_KVROCKS)
def skip_at_config(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kvrocks has neither the settings of Redis nor a way to reset its statistics."""
    for name in ("config_set", "config_resetstat"):
        monkeypatch.setattr(Redis, name, lambda *_: pytest.skip("needs the CONFIG of Redis"))


@pytest.fixture(autouse=True)
def reset_log_throttle() -> None:
    """Keep a producer's error in one test from suppressing the same log line in the next."""
    validation.throttle.last_logged.clear()


@pytest.fixture(scope="session")
def session_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """The server that all tests of a process share."""
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    yield server
    server.close()


@pytest.fixture
def redis(request: pytest.FixtureRequest, session_redis: RedisServer) -> Iterator[RedisServer]:
    """The shared Redis server, flushed. Use ``start_redis`` for a server that the test may stop.

    In a test that uses ``shared_worker``, it is that worker's server, and only the log is emptied.
    """
    if "shared_worker" in request.fixturenames:
        _, server = request.getfixturevalue("shared_worker_and_redis")
        server.client.delete(LOG)
    else:
        server = session_redis
        server.flush()
    yield server
    # Kombu's pools are global and keyed by URL, so the next test would inherit connections that this one broke.
    pools.reset()


@pytest.fixture
def start_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[..., RedisServer]]:
    """Start a server that the test may stop, with the options of :class:`RedisServer`."""
    servers = []

    def start(*options: str, keep: bool = True) -> RedisServer:
        if IS_KVROCKS and options and not options[0].startswith("--lua"):
            pytest.skip("needs an option of redis-server")
        servers.append(RedisServer(tmp_path_factory.mktemp("redis"), *options, keep=keep))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


@pytest.fixture
def app(redis: RedisServer) -> Iterator[Celery]:
    """A new app of the test project. Workers started afterwards inherit its settings."""
    app = make_app(redis.url, {"broker_url": redis.url, "result_backend": redis.url})
    app.finalize()  # Needed before ``conf.changes`` lists the settings.
    backends, create_backend = [], app._get_backend

    def create_and_record_backend() -> Any:
        """Each thread has its own backend."""
        backends.append(backend := create_backend())
        return backend

    app._get_backend = create_and_record_backend
    yield app
    for backend in backends:
        if isinstance(backend, RedisBackend):
            # A result that is collected during a later test would connect again to unsubscribe.
            backend.result_consumer.stop()
            backend.result_consumer._pubsub = None
    app.close()


@pytest.fixture
def send(app: Celery) -> Callable[..., None]:
    """Publish one job for each space-separated name: ``send("a1 a2", "alerts")``."""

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
    """The entries that tasks have written, oldest first."""

    def __init__(self, server: RedisServer) -> None:
        self.server = server

    def read(self) -> list[str]:
        return self.server.client.lrange(LOG, 0, -1)

    def wait(self, count: int, timeout: float = 20) -> list[str]:
        """Wait for at least *count* entries, then return all of them."""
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

    Keywords with an underscore override the app's settings. The others are passed to :class:`Worker`.
    """
    workers = []

    def start(queues: str = "jobs", *options: str, **kwargs: Any) -> Worker:
        names = [name for name in kwargs if "_" in name]
        settings = {**app.conf.changes, **{name: kwargs.pop(name) for name in names}}
        if not kwargs.get("stock"):
            settings = SHORT_LEASE | settings
        workers.append(Worker(tmp_path, redis.url, settings, queues, *options, **kwargs))
        return workers[-1]

    yield start
    for worker in workers:
        worker.close()
        print(f"--- {worker.name}\n{worker.log()}")  # Shown only if the test fails.


@pytest.fixture(scope="module")
def start_shared_worker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[str, bool], tuple[Worker, RedisServer]]]:
    """Start a worker of the module's ``PROJECT`` on a server of its own, once for each pool and kind."""
    with ExitStack() as stack:

        @cache
        def start(pool: str, stock: bool) -> tuple[Worker, RedisServer]:
            folder = tmp_path_factory.mktemp("worker")
            server = stack.enter_context(closing(RedisServer(folder)))
            settings = {"broker_url": server.url, "result_backend": server.url}
            options = {"pool": pool, "stock": stock, "project": request.module.PROJECT}
            worker = Worker(folder, server.url, settings, "jobs", **options)
            return stack.enter_context(closing(worker)), server

        yield start


@pytest.fixture
def shared_worker_and_redis(
    request: pytest.FixtureRequest, start_shared_worker: Callable[..., tuple[Worker, RedisServer]]
) -> tuple[Worker, RedisServer]:
    parameters = get_parameters(request.node)
    return start_shared_worker(parameters.get("pool", "prefork"), parameters.get("stock", False))


@pytest.fixture
def shared_worker(shared_worker_and_redis: tuple[Worker, RedisServer]) -> Iterator[Worker]:
    """A worker with one slot that the tests of a module share, chosen by their parameters ``pool`` and ``stock``.

    A test must leave the slot idle. It may change only what no other test of the module depends on.
    """
    worker, _ = shared_worker_and_redis
    start = len(worker.log())
    yield worker
    print(f"--- {worker.name}\n{worker.log()[start:]}")


@pytest.fixture
def make_worker(
    app: Celery,
    start_redis: object,  # Requested so that the test's servers outlive its workers.
) -> Iterator[Callable[..., InProcessWorker]]:
    """Create an in-process worker: ``make_worker("alerts,reports", slots=2, strategies_strategy="max_len")``.

    The keywords change the app's settings.
    """
    with ExitStack() as workers:

        def make(queues: str = "jobs", slots: int = 1, **settings: Any) -> InProcessWorker:
            app.conf.update(settings)
            names = queues.split(",") if queues else ()
            # Only while the worker reads its settings. An app with any of ours publishes differently.
            [(name, lease)] = SHORT_LEASE.items()
            with override_item(app.conf.changes, name, app.conf.changes.get(name, lease)):
                return workers.enter_context(closing(InProcessWorker(app, names, slots)))

        yield make


@pytest.fixture
def clock(app: Celery, redis: RedisServer) -> Iterator[Clock]:
    """Stop the time for the app and its in-process workers. ``clock.advance(60)`` lets a minute pass."""
    clock = Clock(redis.client)
    with clock.install(app):
        yield clock


@pytest.fixture(params=[True, False], ids=["stock", "strategies"])
def stock(request: pytest.FixtureRequest) -> bool:
    """Run a test twice, to require the same of a stock worker and of ours. Pass this to ``start_worker``."""
    return bool(request.param)


@pytest.fixture
def command(app: Celery) -> Callable[..., str]:
    """Run ``celery strategies`` in this process and return its output: ``command("pause -Q jobs", exit_code=1)``."""

    def call(line: str, exit_code: int = 0) -> str:
        result = CliRunner().invoke(strategies, shlex.split(line), obj=SimpleNamespace(app=app))
        assert result.exit_code == exit_code, result.output
        return result.output

    return call
