"""A Redis of its own for each test here, which it may stop. What the tasks write down goes to the shared one."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from celery import Celery

from tests.faults.proxy import Proxy
from tests.support.redis_server import RedisServer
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
    """What a worker can have as its ``broker_url``, so that the test can disturb its connections."""
    proxy = Proxy(broker.port)
    yield proxy
    proxy.close()


def part_of(worker: Worker, part: str) -> list[int]:
    """Return the ids of a worker's "children", or of its "pulse"."""
    pulses = [
        pid
        for pid in worker.processes()
        if b"sidecar.main" in Path(f"/proc/{pid}/cmdline").read_bytes()
    ]
    if part == "pulse":
        return pulses
    return [pid for pid in worker.processes() if pid not in {worker.process.pid, *pulses}]


def kill_all(worker: Worker) -> None:
    """End all processes of a worker at once, as the end of its container does."""
    pids = worker.processes()
    for pid in pids:  # First nobody can react.
        os.kill(pid, signal.SIGSTOP)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    worker.process.wait()


def repeated(log: list[str]) -> list[str]:
    """Return which entries are there more than once."""
    return sorted(entry for entry, times in Counter(log).items() if times > 1)


def left_in(server: RedisServer) -> list[str]:
    """Return the keys of workers and of messages that anybody holds."""
    return [
        key
        for key in server.client.keys("*")
        if key.startswith(("unacked", "strategies:worker", "strategies:running"))
    ]


def wait_until_done(server: RedisServer, *queues: str) -> None:
    """Wait until no message waits, and nobody holds one."""
    names = [*(queues or ("jobs",)), "unacked"]
    wait_until(lambda: not server.client.exists(*names), "all messages are acknowledged")
