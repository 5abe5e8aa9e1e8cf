"""Fixtures for fault injection. Each test may break its own broker; tasks log to the shared Redis server."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress

import psutil
import pytest
from celery import Celery

from tests.support.proxy import Proxy
from tests.support.redis_server import RedisServer
from tests.support.stored import get_unacked
from tests.support.waiting import wait_until
from tests.support.worker import Worker


@pytest.fixture
def broker(start_redis: Callable[..., RedisServer], app: Celery) -> RedisServer:
    """The broker of the test's workers and producers. It keeps its data over a restart."""
    server = start_redis()
    app.conf.broker_url = server.url
    return server


@pytest.fixture
def proxy(broker: RedisServer) -> Iterator[Proxy]:
    """A proxy to use as a worker's ``broker_url``, so that the test can disrupt its connections."""
    proxy = Proxy(lambda: broker.port)
    yield proxy
    proxy.close()


def get_sidecar_pids(worker: Worker) -> list[int]:
    """Return the PID of a worker's sidecar, or an empty list while none is running."""
    pids = []
    for pid in worker.processes():
        with suppress(psutil.Error):  # The process has exited since it was listed.
            if "celery_strategies.consumer.sidecar" in " ".join(psutil.Process(pid).cmdline()):
                pids.append(pid)
    return pids


def get_child_pids(worker: Worker) -> list[int]:
    """Return the PIDs of a prefork worker's slots."""
    return sorted({*worker.processes()} - {worker.process.pid, *get_sidecar_pids(worker)})


def find_duplicates(log: list[str]) -> list[str]:
    """Return the entries that occur more than once."""
    return sorted(entry for entry, times in Counter(log).items() if times > 1)


def get_worker_keys(server: RedisServer) -> list[str]:
    """Return the keys that record workers and unacknowledged messages."""
    return [
        key
        for key in server.client.keys("*")
        if key.startswith(("unacked", "strategies:worker")) or key == "strategies:running"
    ]


def wait_until_done(server: RedisServer, *queues: str) -> None:
    """Wait until the queues are empty and every message is acknowledged."""
    names = queues or ("jobs",)
    wait_until(lambda: not get_unacked(server.client, *names), "all messages are acknowledged")
