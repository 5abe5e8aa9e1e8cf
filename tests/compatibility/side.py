"""One side of a comparison: a worker on a Redis of its own, what a scenario does to it, and all that can be seen of it.

Nothing in here knows which side it is.
"""

from __future__ import annotations

import itertools
import json
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import redis
from celery import VERSION
from celery.backends.redis import RedisBackend, ResultConsumer
from celery.canvas import Signature
from celery.result import AsyncResult, GroupResult

from tests.compatibility.project import make_app
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import Worker

#: Slots of a worker that can have more than one.
SLOTS = 2
SETTINGS = {
    "result_extended": True,
    "task_default_queue": "celery",
    "task_ignore_result": False,
    "task_send_sent_event": True,
    "worker_pool_restarts": True,
}
#: The last event of a task by its last state.
LAST = {"SUCCESS": "task-succeeded", "FAILURE": "task-failed", "REVOKED": "task-revoked"}
#: Signals that end a message: the others are of a run that died.
ENDS = ("postrun", "unknown", "rejected", "revoked", "failure WorkerLost", "failure TimeLimit")
TERMINATED = "revoked terminated=True expired=False"

#: What two runs can never have in common is replaced by what kind of thing it was.
CHANCE = (
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "<id>"),
    (re.compile(r"[0-9a-f]{8}@test"), "<worker>"),
    (re.compile(r"gen\d+@[\w.-]+"), "<sender>"),
    (re.compile(r"0x[0-9a-f]{6,}"), "<address>"),
    (re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(\+\d\d:\d\d|Z)?"), "<time>"),
    (re.compile(r"Job: (\d+|<id>)"), "Job: <job>"),
    (re.compile(r'File ".*/(billiard/pool|pools/prefork)\.py".*\n.*'), "<signal handler>"),
    (re.compile(r"127\.0\.0\.1:\d+"), "<redis>"),
    (re.compile(r"gate:\d+"), "<gate>"),
    (
        re.compile(r"celery\.concurrency\.\w+\.TaskPool|celery_strategies\.slots\.\w+\.\w+"),
        "<pool>",
    ),
)
#: Fields that say when, how long, how much, or in which process.
MEASURED = frozenset(
    [
        "pid",
        "worker_pid",
        "time_start",
        "timestamp",
        "date_done",
        "runtime",
        "local_received",
        "clock",
        "uptime",
        "loadavg",
        "processed",
        "sw_sys",
        "port",
        "delivery_tag",
        "utcoffset",
    ]
)


def plain(value: Any, key: str = "") -> Any:
    """Return *value* as JSON has it, without anything that differs between two equal runs."""
    if key in MEASURED and value is not None and not isinstance(value, bool):
        return f"<{'number' if isinstance(value, (int, float)) else type(value).__name__}>"
    if isinstance(value, Mapping):
        return {plain(str(name)): plain(entry, str(name)) for name, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(entry) for entry in value]
    if isinstance(value, (set, frozenset)):
        return sorted((plain(entry) for entry in value), key=repr)
    if value is None or isinstance(value, (bool, int, float)):
        return value
    text = value if isinstance(value, str) else f"{type(value).__name__} {value!r}"
    for pattern, kind in CHANCE:
        text = pattern.sub(kind, text)
    return text


def s(name: str, *args: Any, **options: Any) -> Signature:
    """Return a signature of a task, with these arguments and options."""
    return Signature(name, args).set(**options)


class NoResults(ResultConsumer):
    """Hears nothing, so that nothing has to be unsubscribed when the server has gone."""

    def consume_from(self, task_id: str) -> None: ...


class Backend(RedisBackend):
    """The result backend of clients that look for themselves."""

    ResultConsumer = NoResults


class Side:
    """A worker for the queues ``celery`` and ``other``, and the client of its project."""

    def __init__(self, folder: Path, pool: str, *, stock: bool) -> None:
        self.folder, self.pool, self.stock = folder, pool, stock
        self.slots = 1 if pool == "solo" else SLOTS
        self.server = RedisServer(folder)
        self.broker = self.server.client
        base = self.server.url.removesuffix("/0")
        self.log_url = f"{base}/2"
        self.db = redis.Redis.from_url(self.log_url, decode_responses=True)
        self.settings = {**SETTINGS, "broker_url": self.server.url, "result_backend": f"{base}/1"}
        if not stock:
            self.settings["strategies_pool"] = pool
        backend = f"{Backend.__module__}:{Backend.__name__}+{base}/1"
        client_settings = {**self.settings, "result_backend": backend}
        self.app = make_app(self.log_url, client_settings, stock=stock)
        self.app.finalize()
        self._numbers = itertools.count()
        self._events: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self._descendants: dict[str, set[str]] = defaultdict(set)
        self.workers: list[Worker] = []
        threading.Thread(target=self._listen, daemon=True).start()
        self.worker = self.start("celery,other")

    def start(
        self, queues: str, *options: str, slots: int | None = None, **settings: Any
    ) -> Worker:
        """Start a worker of this side."""
        worker = Worker(
            self.folder,
            self.log_url,
            {**self.settings, **settings},
            queues,
            "-E",
            *options,
            pool=self.pool,
            slots=slots or self.slots,
            stock=self.stock,
            project="tests.compatibility.project",
        )
        self.workers.append(worker)
        # Green workers say that they are ready before they hear commands.
        wait_until(lambda: self.ask("ping", to=worker, timeout=1), "it hears commands", 30)
        return worker

    def close(self) -> None:
        """End the workers and the server."""
        for worker in self.workers:
            worker.close()
        self.server.close()

    # Doing

    def send(self, name: str, *args: Any, **options: Any) -> AsyncResult:
        """Publish a task."""
        return s(name, *args, **options).apply_async()

    def run(self, name: str, *args: Any, **options: Any) -> Any:
        """Publish a task, and return all that was seen of it."""
        return self.story(self.send(name, *args, **options))

    def gate(self) -> str:
        """Return the name of a gate that is closed."""
        return f"gate:{next(self._numbers)}"

    def open(self, gate: str, count: int = 1) -> None:
        """Let *count* tasks through."""
        self.db.rpush(gate, *["go"] * count)

    def held(self, name: str = "hold", **options: Any) -> tuple[str, AsyncResult]:
        """Start a task that runs until its gate, which is returned with it, is opened."""
        gate = self.gate()
        result = self.send(name, gate, **options)
        wait_until(lambda: self.said(result.id), f"{name} runs")
        return gate, result

    def full(self) -> tuple[str, list[AsyncResult]]:
        """Fill every slot of the worker with tasks that wait at one gate."""
        gate = self.gate()
        results = [self.send("hold", gate) for _ in range(self.slots)]
        wait_until(lambda: all(self.said(result.id) for result in results), "all slots are full")
        return gate, results

    def ask(
        self, command: str, to: Worker | None = None, timeout: float = 10, **arguments: Any
    ) -> Any:
        """Send a remote-control command to one worker, and return its answer, None if there was none."""
        name = (to or self.worker).name
        replies = self.app.control.broadcast(
            command, arguments=arguments, destination=[name], reply=True, limit=1, timeout=timeout
        )
        return replies[0][name] if replies else None

    # Seeing

    def comes(self, condition: Callable[[], Any], timeout: float = 3) -> bool:
        """Wait for what one side may never do, and return whether it came."""
        end = time.monotonic() + timeout
        while not condition():
            if time.monotonic() > end:
                return False
            time.sleep(0.02)
        return True

    def said(self, task_id: str) -> list[Any]:
        """Return what a task has said."""
        return [json.loads(line) for line in self.db.lrange(f"said:{task_id}", 0, -1)]

    def signals(self, task_id: str) -> list[str]:
        """Return the signals that were sent for a task."""
        return self.db.lrange(f"signals:{task_id}", 0, -1)

    def noted(self, name: str) -> list[str]:
        """Return what tasks have written to a list."""
        return self.db.lrange(name, 0, -1)

    def queued(self, queue: str = "celery") -> int:
        """Return how many messages wait in the first list of a queue."""
        return self.broker.llen(queue)

    def is_held(self, *ids: str) -> bool:
        """Whether a message of these tasks would come back if its worker were gone."""
        tags = self.broker.zrange("unacked_index", 0, -1)
        records = self.broker.hmget("unacked", tags) if tags else []
        return any(task_id in (record or "") for record in records for task_id in ids)

    def state(self, task_id: str) -> str:
        """Return the state of a task."""
        return str(self.meta(task_id)["status"])

    def meta(self, task_id: str) -> dict[str, Any]:
        """Return what the result backend has of a task, past any cache."""
        return dict(self.app.backend.get_task_meta(task_id, cache=False))

    def becomes(self, task_id: str, state: str) -> None:
        """Wait until a task has that state."""
        wait_until(lambda: self.state(task_id) == state, f"the task is {state}")

    # Events

    def _listen(self) -> None:
        # It ends with its server.
        with suppress(redis.ConnectionError), self.app.connection_for_read() as connection:
            receiver = self.app.events.Receiver(connection, handlers={"*": self._hear})
            receiver.capture(limit=None, timeout=None, wakeup=False)

    def _hear(self, event: dict[str, Any]) -> None:
        self._events[event.get("uuid") or event["hostname"]].append(event)
        if event["type"] == "task-sent":
            self._descendants[event["root_id"]].add(event["uuid"])

    def heard(self, of: str, kind: str = "task-") -> list[dict[str, Any]]:
        """Return the events of a task or of a worker, so far.

        What a client and a worker send at once comes in any order: that of the client is first.
        """
        events = [event for event in tuple(self._events[of]) if event["type"].startswith(kind)]
        return sorted(events, key=lambda event: event["type"] != "task-sent")

    def kinds(self, of: str, kind: str = "task-") -> list[str]:
        """Return the types of these events."""
        return [event["type"] for event in self.heard(of, kind)]

    # All of it

    def story(self, *results: Any) -> Any:
        """Return all that was seen of these tasks and of those that they led to, once nothing more can come."""
        wait_until(lambda: all(map(self._is_over, self._family(*results))), "the end of a task", 30)
        # Some never say all of it, on either side.
        self.comes(lambda: all(map(self._is_told, self._family(*results))))
        wait_until(lambda: all(map(self._is_over, self._family(*results))), "the end of a task", 30)
        seen = {task_id: self.seen(task_id) for task_id in self._family(*results)}
        for told in seen.values():
            told["parents"] = sorted(seen.get(one, {}).get("name", "") for one in told["parents"])
        found = sorted(seen.values(), key=repr)
        return found[0] if len(found) == 1 else found

    def _family(self, *results: Any) -> set[str]:
        """Return the ids of these tasks, and of all that have a root in common with them."""
        ids = set()
        for result in results:
            ids |= _ids(result)
        roots = {event["root_id"] for task_id in ids for event in self.heard(task_id, "task-sent")}
        return ids.union(*(self._descendants[root] for root in roots))

    def _is_over(self, task_id: str) -> bool:
        """Whether each message of a task was done with. One that was never sent has nothing to do."""
        ends = [name for name in self.signals(task_id) if name.startswith(ENDS)]
        records = [*self.broker.hvals("unacked"), *self.broker.lrange("celery", 0, -1)]
        return len(ends) >= len(self.heard(task_id, "task-sent")) and not any(
            task_id in record for record in records
        )

    def _is_told(self, task_id: str) -> bool:
        """Whether all was told that must be of a task in such a state."""
        meta, kinds, signals = self.meta(task_id), self.kinds(task_id), self.signals(task_id)
        retries = int(meta.get("retries") or 0)
        return (
            LAST.get(meta["status"], "task-rejected") in kinds
            and kinds.count("task-sent") > retries
            and kinds.count("task-retried") >= retries
            # What was rejected may come back.
            and kinds.count("task-received") > kinds.count("task-rejected")
            and (meta["status"] != "REVOKED" or any(name.startswith("revoked") for name in signals))
        )

    def seen(self, task_id: str) -> dict[str, Any]:
        """Return state, result, events and signals of one task, as they are now."""
        meta, events, signals = self.meta(task_id), self.kinds(task_id), self.signals(task_id)
        if signals.count("prerun") > 1 or {"postrun None", TERMINATED} & {*signals}:
            # What two processes say of a task comes in any order.
            events, signals = sorted(events), sorted(signals)
        if VERSION < (5, 7) and self.pool not in ("prefork", "solo"):
            events = []  # Celery 5.6 loses some of those that several threads send at once.
        if "prerun" not in signals:
            # A stock worker receives what has to wait. Here it waits in Redis, and no worker has heard of it.
            events = [event for event in events if event != "task-received"]
            signals = [signal for signal in signals if signal != "received"]
        if TERMINATED in signals:
            # Of a greenlet that it has ended, a stock worker also says that it succeeded.
            events = [event for event in events if event != "task-succeeded"]
        told = {name: plain(value, name) for name, value in meta.items() if name != "task_id"}
        return {
            **told,
            "stamped_headers": sorted(meta.get("stamped_headers") or ()),
            "parent_id": bool(meta.get("parent_id")),
            # One that is tried again, or that replaces itself, is sent more than once.
            "parents": [event["parent_id"] for event in self.heard(task_id, "task-sent")],
            "events": events,
            "signals": signals,
            "said": self.said(task_id),
        }


def _ids(result: Any) -> set[str]:
    """Return the ids of all tasks that a result names."""
    ids = {result.id}
    if isinstance(result, GroupResult):
        ids = set().union(*map(_ids, result.results))
    return ids | _ids(result.parent) if result.parent is not None else ids
