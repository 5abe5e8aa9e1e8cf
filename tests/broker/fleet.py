"""Simulated workers and producers, which call the scripts directly and run no jobs."""

from __future__ import annotations

import itertools
import json
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from kombu import Connection

from celery_strategies.admin.messages import rewrite_message
from celery_strategies.broker.constants import UNIQUE_FIELD
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import (
    ALL_PRIORITIES,
    DeliveryTag,
    HeartbeatReply,
    Placement,
    QueueOptions,
    QueueSpec,
    RecordState,
    RequeueReason,
    Reservation,
    TaskLimit,
    WorkerInfo,
)
from celery_strategies.broker.operations.browse import MessageReader, StoredJob
from celery_strategies.broker.operations.editing import Edit, apply_edits, split_edits
from celery_strategies.broker.partitions import open_partitions
from celery_strategies.broker.store import Store
from celery_strategies.contrib.deduplication.models import UniqueClaim
from celery_strategies.contrib.deduplication.publisher import UniqueCall
from celery_strategies.strategies import Strategy
from tests.support.redis_server import RedisServer

KEYS = Keys()
#: The options of a queue with fair share.
FAIR = QueueOptions(
    tenant_header="fair_key", weight_header="fair_weight", concurrency_header="fair_concurrency"
)
#: The ways to end a reservation.
SETTLEMENTS: dict[str, Callable[[Store, DeliveryTag], bool]] = {
    "ack": Store.ack,
    "not started": lambda store, tag: store.requeue(tag, RequeueReason.NOT_STARTED),
    "rejected": lambda store, tag: store.requeue(tag, RequeueReason.REJECTED),
    "crashed": lambda store, tag: store.requeue(tag, RequeueReason.CRASHED),
    "schedule": lambda store, tag: store.schedule(tag, time.time() + 1000),
    "failed job": lambda store, tag: store.fail_job(tag, "a reason"),
}


def build_message(name: str, tenant: str | None = None, weight: float | None = None) -> str:
    """Return a message as Kombu writes it. Its task's id is *name*."""
    headers: dict[str, Any] = {"id": name}
    if tenant is not None:
        headers["fair_key"] = tenant
    if weight is not None:
        headers["fair_weight"] = weight
    properties = {"delivery_info": {"exchange": "", "routing_key": ""}, "delivery_tag": name}
    return json.dumps({"body": "W10=", "headers": headers, "properties": properties})


def get_name(raw: bytes | None) -> str:
    """Return the name of a message: its id, or for a debounced job the name of its latest call."""
    assert raw is not None
    headers = json.loads(raw)["headers"]
    return str(headers.get("call", headers["id"]))


class Slot:
    """A slot of a worker. Each fetch acknowledges what the last one has returned."""

    def __init__(
        self, store: Store, worker: str, index: int, queues: Iterable[str], strategy: Strategy
    ) -> None:
        self.store, self.worker, self.index, self.strategy = store, worker, index, strategy
        self.queues: Sequence[QueueSpec] = tuple(QueueSpec(name, ALL_PRIORITIES) for name in queues)
        self.held: Reservation | None = None
        self.priority_across_queues = False
        self.ranks: dict[str, int] = {}

    def fetch(self) -> str | None:
        """Return the name of the next message, or None."""
        ack = self.held.tag if self.held else None
        self.held = self.store.fetch(
            self.worker,
            self.index,
            self.queues,
            self.strategy,
            ranks=self.ranks,
            priority_across_queues=self.priority_across_queues,
            ack=ack,
        )
        return get_name(self.held.message) if self.held else None

    def pop_tag(self) -> DeliveryTag:
        """Return the tag of the held message, which the next fetch then no longer acks."""
        assert self.held
        tag, self.held = self.held.tag, None
        return tag

    def ack(self, started: bool = True) -> None:
        assert self.store.ack(self.pop_tag(), started=started)

    def ack_retried(self) -> None:
        """End a job that has published its retry."""
        assert self.held
        self.store.classify_retry(self.held.tag)
        self.ack()

    def requeue(
        self, reason: RequeueReason = RequeueReason.NOT_STARTED, max_deliveries: int = 0
    ) -> None:
        assert self.store.requeue(self.pop_tag(), reason, max_deliveries)

    def schedule(self, delay_ms: int, keep_position: bool = False) -> None:
        assert self.store.schedule(
            self.pop_tag(),
            time.time() + delay_ms / 1000,
            Placement.KEEP_POSITION if keep_position else Placement.FRONT,
        )

    def start(self, *limits: TaskLimit) -> str | None:
        """Fetch until a job acquires all its limits, and return its name; None if no job does."""
        while name := self.fetch():
            assert self.held
            if self.store.acquire_limits(self.held.tag, limits):
                return name
            self.held = None
        return None


class Fleet:
    """The workers and producers of one Redis server."""

    def __init__(self, redis: RedisServer) -> None:
        self.redis = redis
        self.store = open_partitions(Connection(redis.url)).default
        self.client = redis.client
        self._numbers = itertools.count()
        self._published: Counter[str] = Counter()
        self.slots: dict[str, Slot] = {}
        self.heartbeat("worker")

    def close(self) -> None:
        self.store.close()

    def heartbeat(self, worker: str, renew_locks: bool = False, **info: Any) -> HeartbeatReply:
        """Send a heartbeat with these fields of ``WorkerInfo``."""
        return self.store.heartbeat(worker, WorkerInfo(worker, **info), renew_locks=renew_locks)

    def declare(self, info: WorkerInfo, *options: QueueOptions) -> HeartbeatReply:
        """Send a heartbeat with queue options, and unblock the tenants of changed queues, as a sidecar does."""
        reply = self.store.heartbeat(info.name, info, options=options)
        for queue in reply.queues_to_unblock:
            self.store.unblock_tenants(queue)
        return reply

    def slot(
        self, queues: str = "jobs", strategy: Strategy = "priority", worker: str = "worker"
    ) -> Slot:
        """Return a new slot of a registered worker."""
        return Slot(self.store, worker, next(self._numbers), queues.split(), strategy)

    def publish(self, jobs: str, queue: str = "jobs", priority: int = 0) -> None:
        """Publish jobs of tenants: ``a*3:2 b*1 -*1`` are a1, a2, a3 of weight 2, b1, and -1 of no tenant."""
        for part in jobs.split():
            found = re.fullmatch(r"(.+)\*(\d+)(?::([\d.]+))?", part)
            assert found, part
            tenant, count, weight = found.groups()
            for _ in range(int(count)):
                self._published[tenant] += 1
                raw = build_message(
                    f"{tenant}{self._published[tenant]}",
                    None if tenant == "-" else tenant,
                    float(weight) if weight else None,
                )
                self.client.lpush(KEYS.kombu_list(queue, priority), raw)

    def debounce(self, name: str, retried: str | None = None) -> None:
        """Call a debounced task of the tenant a, with the key ``ab``, or retry a job of it. The job is due at once."""
        task_id, token = retried or name, name.encode().hex()
        envelope = json.loads(build_message(task_id, "a"))
        envelope["headers"]["call"] = name
        envelope[UNIQUE_FIELD] = UniqueClaim("ab", token, "debounce").encode()
        call = UniqueCall(
            json.dumps(envelope), "ab", token, "debounce", "retry" if retried else "call",
            task_id, "work", "jobs", 0, int(1000 * time.time()),
        )  # fmt: skip
        self.store.run_script("publish_unique", *call.get_arguments())

    def classify(self, queue: str = "jobs") -> None:
        """Move a backlog to its tenants, as a sidecar does."""
        while self.store.classify("worker", QueueSpec(queue, ALL_PRIORITIES)):
            pass

    def fetch(self, count: int = 1, queues: str = "jobs") -> str:
        """Fetch once with each of *count* new slots, kept in ``slots``. Return the job names, with ``.`` for none."""
        names = []
        for _ in range(count):
            slot = self.slot(queues)
            name = slot.fetch()
            names.append(name or ".")
            if name:
                self.slots[name] = slot
        return " ".join(names)

    def drain(self, queues: str = "jobs", strategy: Strategy = "priority") -> str:
        """Fetch with one slot until no job may run, and return the names."""
        slot = self.slot(queues, strategy)
        return " ".join(iter(slot.fetch, None))

    def ack(self, names: str) -> None:
        """Ack jobs that :meth:`fetch` has started."""
        for name in names.split():
            self.slots.pop(name).ack()

    def read_jobs(self, state: RecordState, queue: str = "jobs") -> list[StoredJob]:
        """Return the scheduled, failed or succeeded jobs, earliest first."""
        batches = MessageReader(self.store).iter_set(queue, state, None)
        return [job for batch in batches for job in batch][::-1]

    def read_failed(self, queue: str = "jobs") -> list[StoredJob]:
        return self.read_jobs(RecordState.FAILED, queue)

    def retry_failed_jobs(self, queue: str = "jobs") -> int:
        """Move all failed jobs to the back of their queue, and return their number."""
        return self.apply(
            Edit(
                job,
                rewrite_message(job.raw, has_failed=True),
                queue,
                int(job.record.fields["priority"]),
            )
            for job in self.read_failed(queue)
            if job.record
        )

    def apply(self, edits: Iterable[Edit]) -> int:
        """Apply edits, and return the number of jobs changed."""
        return sum(sum(apply_edits(self.store, batch)) for batch in split_edits(edits))

    def count_records(self) -> int:
        return int(self.client.hlen(KEYS.records))

    def all_keys(self) -> set[str]:
        """Return the names of all keys."""
        return set(self.client.keys("*"))
