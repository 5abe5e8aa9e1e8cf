"""What looks and steers: commands as people call them, and readers of queues that run nothing."""

from __future__ import annotations

import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from celery import Celery

from celery_strategies.admin.connect import reach
from celery_strategies.broker.keys import Limit, Queue
from celery_strategies.broker.store import Reservation, Store
from tests.support.redis_server import RedisServer
from tests.support.worker import project_environment


@pytest.fixture
def terminal(app: Celery, redis: RedisServer) -> Callable[..., str]:
    """Call ``celery -A ... strategies`` in a process of its own, with no terminal to ask, and return what it prints."""

    def call(line: str) -> str:
        return subprocess.run(
            [
                *(sys.executable, "-m", "celery", "-A", "tests.support.project"),
                "strategies",
                *shlex.split(line),
            ],
            env=project_environment(redis.url, app.conf.changes),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=True,
            text=True,
        ).stdout

    return call


@pytest.fixture
def store(app: Celery) -> Iterator[Store]:
    with reach(app) as store:
        yield store


class Reader:
    """A worker as Redis sees it. What it fetches runs until it says that it is done."""

    def __init__(self, redis: RedisServer, store: Store, name: str, queues: str, **about: Any):
        self.store, self.name, self.queues = store, name, queues.split()
        about = {"name": name, "queues": self.queues, "strategy": "priority", "slots": 4, **about}
        self.strategy = about["strategy"]
        # Whoever listens there lives.
        self.listener = redis.client.pubsub()
        self.listener.subscribe(store.keys.alive(name))
        store.beat(
            name, about=about, priority=about.get("consumer_priority", 0), queues=self.queues
        )

    def fetch(self, slot: int = 0, done: str = "") -> Reservation | None:
        queues = [Queue(queue) for queue in self.queues]
        return self.store.fetch(self.name, slot, done, self.strategy, queues)

    def enter(self, reservation: Reservation, limit: Limit, slot: int = 0) -> bool:
        return self.store.enter(self.name, slot, reservation.tag, [limit])


@pytest.fixture
def reader(redis: RedisServer, store: Store) -> Iterator[Callable[..., Reader]]:
    """Start to read queues: ``reader("web1", "alerts jobs", slots=2)``."""
    readers = []

    def start(name: str = "web1", queues: str = "jobs", **about: Any) -> Reader:
        readers.append(Reader(redis, store, name, queues, **about))
        return readers[-1]

    yield start
    for one in readers:
        one.listener.close()
