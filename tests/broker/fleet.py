"""Slots without workers: they publish and fetch messages that have short names, and run nothing."""

from __future__ import annotations

import itertools
import json
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from kombu import Connection

from celery_strategies.broker.connect import open_store
from celery_strategies.broker.keys import SEPARATOR, Limit, Queue
from celery_strategies.broker.store import Reservation, Store
from tests.support.redis_server import RedisServer

PRIORITIES = "0123456789"
#: What a queue with tenants says of itself.
FAIR: dict[str, Any] = {"tenant": "fair_key", "weight": "fair_weight"}


def message(name: str, tenant: str | None = None, weight: float | None = None) -> str:
    """Return a message as Kombu writes it. Its task's id is *name*."""
    headers: dict[str, Any] = {"id": name}
    if tenant is not None:
        headers["fair_key"] = tenant
    if weight is not None:
        headers["fair_weight"] = weight
    properties = {"delivery_info": {"exchange": "", "routing_key": ""}, "delivery_tag": name}
    return json.dumps({"body": "W10=", "headers": headers, "properties": properties})


def name_of(raw: bytes | None) -> str:
    """Return the name of a message."""
    assert raw is not None
    return str(json.loads(raw)["headers"]["id"])


def list_of(queue: str, priority: int = 0) -> str:
    """Return the key of one of Kombu's lists."""
    return f"{queue}{SEPARATOR}{priority}" if priority else queue


class Slot:
    """A slot of a worker. Each fetch acknowledges what the last one has returned."""

    def __init__(
        self, store: Store, worker: str, number: int, queues: Iterable[str], strategy: str
    ) -> None:
        self.store, self.worker, self.number, self.strategy = store, worker, number, strategy
        self.queues: Sequence[Queue] = tuple(Queue(name, PRIORITIES) for name in queues)
        self.held: Reservation | None = None

    def fetch(self) -> str | None:
        """Return the name of the next message, or None."""
        done = self.held.tag if self.held else ""
        self.held = self.store.fetch(self.worker, self.number, done, self.strategy, self.queues)
        return name_of(self.held.message) if self.held else None

    def end(self) -> None:
        """Acknowledge the message without a fetch."""
        self.move("done")

    def move(self, where: Any, detail: object = "") -> None:
        """Put the message somewhere else."""
        assert self.held
        assert self.store.move(self.worker, self.number, self.held.tag, where, detail)
        self.held = None

    def start(self, *limits: Limit) -> str | None:
        """Fetch until a job has room in all its limits, and return its name; None if none has."""
        while name := self.fetch():
            assert self.held
            if self.store.enter(self.worker, self.number, self.held.tag, limits):
                return name
            self.held = None
        return None


class Fleet:
    """All workers of a Redis, and those who publish."""

    def __init__(self, redis: RedisServer) -> None:
        self.redis = redis
        self.store = open_store(Connection(redis.url))
        self.client = redis.client
        self._numbers = itertools.count()
        self._published: Counter[str] = Counter()
        self.slots: dict[str, Slot] = {}
        self.store.beat("worker")

    def close(self) -> None:
        self.store.link.close()

    def slot(
        self, queues: str = "jobs", strategy: str = "priority", worker: str = "worker"
    ) -> Slot:
        """Return a new slot of a worker that has beaten."""
        return Slot(self.store, worker, next(self._numbers), queues.split(), strategy)

    def publish(self, jobs: str, queue: str = "jobs", priority: int = 0) -> None:
        """Publish jobs of tenants: ``a*3:2 b*1 -*1`` are a1, a2, a3 of weight 2, b1, and -1 of no tenant."""
        for part in jobs.split():
            found = re.fullmatch(r"(.+)\*(\d+)(?::([\d.]+))?", part)
            assert found, part
            tenant, count, weight = found.groups()
            for _ in range(int(count)):
                self._published[tenant] += 1
                raw = message(
                    f"{tenant}{self._published[tenant]}",
                    None if tenant == "-" else tenant,
                    float(weight) if weight else None,
                )
                self.client.lpush(list_of(queue, priority), raw)

    def assign(self, queue: str = "jobs") -> None:
        """Move a backlog to its tenants, as the pulse of a worker does."""
        while self.store.assign("worker", Queue(queue, PRIORITIES)) > 0:
            pass

    def fetch(self, count: int = 1, queues: str = "jobs") -> str:
        """Let so many slots fetch, each once, and return the names; ``.`` stands for nothing. They are ``slots``."""
        names = []
        for _ in range(count):
            slot = self.slot(queues)
            name = slot.fetch()
            names.append(name or ".")
            if name:
                self.slots[name] = slot
        return " ".join(names)

    def drain(self, queues: str = "jobs", strategy: str = "priority") -> str:
        """Let one slot run all that it may, and return the names."""
        slot = self.slot(queues, strategy)
        return " ".join(iter(slot.fetch, None))

    def end(self, names: str) -> None:
        """End jobs that :meth:`fetch` has started."""
        for name in names.split():
            self.slots.pop(name).end()

    def all_keys(self) -> set[str]:
        """Return the names of all keys that are ours."""
        return set(self.client.keys("*"))
