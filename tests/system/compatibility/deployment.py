"""One half of a comparison: a stock or strategies worker, its Redis server, and a client that observes them."""

from __future__ import annotations

import itertools
import json
import re
import threading
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import redis
from celery import VERSION
from celery.backends.redis import RedisBackend, ResultConsumer
from celery.canvas import Signature
from celery.exceptions import TimeLimitExceeded
from celery.result import AsyncResult, GroupResult

from celery_strategies.broker.keys import Keys, KombuNames
from tests.support.redis_server import RedisServer
from tests.support.stored import get_unacked
from tests.support.waiting import wait_until
from tests.support.worker import Worker
from tests.system.compatibility.project import make_app

#: Concurrency of every pool except solo.
SLOTS = 2
#: In seconds. Many threads poll at once.
POLL_INTERVAL = 0.05
SETTINGS = {
    "result_extended": True,
    "task_default_queue": "celery",
    "task_ignore_result": False,
    "task_send_sent_event": True,
    "worker_pool_restarts": True,
}
#: The final event for each final task state.
FINAL_EVENTS = {"SUCCESS": "task-succeeded", "FAILURE": "task-failed", "REVOKED": "task-revoked"}
#: The event for an attempt that ends with each of these signals.
ATTEMPT_EVENTS = {
    "postrun SUCCESS": "task-succeeded",
    "postrun FAILURE": "task-failed",
    "postrun RETRY": "task-retried",
}
#: Prefixes of the signals that mark the end of a delivery.
FINAL_SIGNALS = (
    "postrun",
    "unknown",
    "rejected",
    "revoked",
    "failure WorkerLost",
    "failure TimeLimit",
)
TERMINATED = "revoked terminated=True expired=False"

#: Values that differ between any two runs, and their placeholders.
VOLATILE_PATTERNS = (
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "<id>"),
    (re.compile(r"[0-9a-f]{8}@test"), "<worker>"),
    (re.compile(r"gen\d+@[\w.-]+"), "<sender>"),
    (re.compile(r"0x[0-9a-f]{6,}"), "<address>"),
    (re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(\.\d+)?(\+\d\d:\d\d|Z)?"), "<time>"),
    (re.compile(r"Job: (\d+|<id>)"), "Job: <job>"),
    (re.compile(r'File ".*/(billiard/pool|pools/process_slot)\.py".*\n.*'), "<signal handler>"),
    (re.compile(r"127\.0\.0\.1:\d+"), "<redis>"),
    (re.compile(r"gate:\d+"), "<gate>"),
    (
        re.compile(
            r"celery\.concurrency\.\w+\.TaskPool|celery_strategies\.worker\.pools\.\w+\.\w+"
        ),
        "<pool>",
    ),
)
#: Fields that hold times, counters or process IDs.
VOLATILE_FIELDS = frozenset(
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
        "sent_at",
        "utcoffset",
    ]
)


def normalize(value: Any, key: str = "") -> Any:
    """Convert *value* to JSON types, replacing run-specific values with placeholders."""
    if key in VOLATILE_FIELDS and value is not None and not isinstance(value, bool):
        return f"<{'number' if isinstance(value, (int, float)) else type(value).__name__}>"
    if isinstance(value, Mapping):
        return {normalize(str(name)): normalize(entry, str(name)) for name, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return [normalize(entry) for entry in value]
    if isinstance(value, (set, frozenset)):
        return sorted((normalize(entry) for entry in value), key=repr)
    if value is None or isinstance(value, (bool, int, float)):
        return value
    text = value if isinstance(value, str) else f"{type(value).__name__} {value!r}"
    for pattern, placeholder in VOLATILE_PATTERNS:
        text = pattern.sub(placeholder, text)
    return text


def s(name: str, *args: Any, **options: Any) -> Signature:
    """Return a signature of a task, with these arguments and options."""
    return Signature(name, args).set(**options)


class NullResultConsumer(ResultConsumer):
    """A result consumer that never subscribes, and so never unsubscribes from a stopped server."""

    def consume_from(self, task_id: str) -> None: ...


class PollingBackend(RedisBackend):
    """A result backend for clients that poll."""

    ResultConsumer = NullResultConsumer


@dataclass(frozen=True)
class Variant:
    """A configuration under which both workers run."""

    settings: Mapping[str, Any] = field(default_factory=dict)
    server_options: tuple[str, ...] = ()
    #: For the worker that all scenarios share.
    worker_options: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)


class Deployment:
    """A worker for the queues ``celery`` and ``other``, and the client of its project."""

    def __init__(self, folder: Path, pool: str, variant: Variant, *, stock: bool) -> None:
        self.folder, self.pool, self.variant, self.stock = folder, pool, variant, stock
        self.keys = Keys(KombuNames(**variant.settings.get("broker_transport_options", {})))
        self.slots = 1 if pool == "solo" else SLOTS
        self.server = RedisServer(folder, *variant.server_options)
        self.broker = self.server.client
        base = self.server.url.removesuffix("/0")
        self.log_url = f"{base}/2"
        self.db = redis.Redis.from_url(self.log_url, decode_responses=True)
        self.settings = {
            **SETTINGS,
            "strategies_unknown_task_grace": 0,
            # As a stock worker does. Otherwise the flows would starve the queue ``other``.
            "strategies_strategy": "round_robin",
            "pool_under_test": pool,
            "broker_url": self.server.url,
            "result_backend": f"{base}/1",
            **variant.settings,
        }
        if not stock:
            self.settings["strategies_pool"] = pool
        backend = f"{PollingBackend.__module__}:{PollingBackend.__name__}+{base}/1"
        client_settings = {**self.settings, "result_backend": backend}
        self.app = make_app(self.log_url, client_settings, stock=stock)
        self.app.finalize()
        self._numbers = itertools.count()
        self._events: dict[str, list[dict[str, Any]]] = defaultdict(list)
        self._descendants: dict[str | None, set[str]] = defaultdict(set)
        self.workers: list[Worker] = []
        threading.Thread(target=self._receive_events, daemon=True).start()
        wait_until(lambda: self._sync_events(0.1), "the event receiver has subscribed")
        self.worker = self.start("celery,other", *variant.worker_options)

    def start(
        self, queues: str, *options: str, slots: int | None = None, **settings: Any
    ) -> Worker:
        """Start a worker and wait until it responds to remote control."""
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
            project="tests.system.compatibility.project",
            env=self.variant.env,
        )
        self.workers.append(worker)
        if not settings.get("worker_enable_remote_control", True):
            return worker
        # Greenlet workers log "ready" before they subscribe to remote control.
        wait_until(
            lambda: self.control("ping", to=worker, timeout=1), "the worker replies to ping", 30
        )
        return worker

    def close(self) -> None:
        """Kill the workers and the server."""
        for worker in self.workers:
            worker.close()
        self.server.close()

    # Actions

    def send(self, name: str, *args: Any, **options: Any) -> AsyncResult:
        """Publish a task."""
        return s(name, *args, **options).apply_async()

    def run(self, name: str, *args: Any, **options: Any) -> Any:
        """Publish a task and return its outcome."""
        return self.wait_for_outcome(self.send(name, *args, **options))

    def create_gate(self) -> str:
        """Return the name of a new, closed gate at which tasks can block."""
        return f"gate:{next(self._numbers)}"

    def open_gate(self, gate: str) -> None:
        """Release the tasks that are blocked at *gate*."""
        (self.folder / gate).touch()

    def start_blocked_task(self, name: str = "hold", **options: Any) -> tuple[str, AsyncResult]:
        """Start a task that blocks at a new gate, and return the gate and the result."""
        gate = self.create_gate()
        result = self.send(name, gate, **options)
        wait_until(lambda: self.get_output(result.id), f"{name} runs")
        return gate, result

    def fill_slots(self) -> tuple[str, list[AsyncResult]]:
        """Fill every slot of the worker with tasks that wait at one gate."""
        gate = self.create_gate()
        results = [self.send("hold", gate) for _ in range(self.slots)]
        wait_until(
            lambda: all(self.get_output(result.id) for result in results), "all slots are full"
        )
        return gate, results

    def control(
        self, command: str, to: Worker | None = None, timeout: float = 10, **arguments: Any
    ) -> Any:
        """Send a remote control command to one worker and return its reply, or None on timeout."""
        name = (to or self.worker).name
        replies = self.app.control.broadcast(
            command, arguments=arguments, destination=[name], reply=True, limit=1, timeout=timeout
        )
        return replies[0][name] if replies else None

    # Observations

    def eventually(self, condition: Callable[[], Any], timeout: float = 3) -> bool:
        """Return whether *condition* becomes true within *timeout* seconds."""
        with suppress(AssertionError):
            return bool(wait_until(condition, timeout=timeout, interval=POLL_INTERVAL))
        return False

    def get_output(self, task_id: str) -> list[Any]:
        """Return the values that a task has recorded."""
        file = self.folder / f"{task_id}.output"
        return [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []

    def get_signals(self, task_id: str) -> list[str]:
        """Return the signals that were sent for a task."""
        return self.db.lrange(f"signals:{task_id}", 0, -1)

    def count_waiting(self, queue: str = "celery") -> int:
        """Return how many messages wait in the first list of a queue."""
        return self.broker.llen(self.keys.kombu_list(queue))

    def is_unacked(self, *ids: str) -> bool:
        """Return whether any of these tasks has an unacknowledged message."""
        messages = get_unacked(self.broker, keys=self.keys)
        return any(task_id in message for message in messages for task_id in ids)

    def get_state(self, task_id: str) -> str:
        """Return the state of a task."""
        return str(self.get_meta(task_id)["status"])

    def get_meta(self, task_id: str) -> dict[str, Any]:
        """Return a task's metadata from the result backend, bypassing the cache."""
        return dict(self.app.backend.get_task_meta(task_id, cache=False))

    def wait_for_state(self, task_id: str, state: str) -> None:
        """Wait until a task has that state."""
        wait_until(lambda: self.get_state(task_id) == state, f"the task is {state}")

    def wait_for_active(self, count: int, worker: Worker | None = None) -> None:
        """Wait until a worker lists *count* running jobs. A stock worker's main process lags behind its children."""
        wait_until(
            lambda: len(self.control("active", to=worker)) == count, f"{count} jobs are active"
        )

    # Events

    def _receive_events(self) -> None:
        # The receiver stops when the server does.
        with suppress(redis.ConnectionError), self.app.connection_for_read() as connection:
            receiver = self.app.events.Receiver(connection, handlers={"*": self._on_event})
            receiver.capture(limit=None, timeout=None, wakeup=False)

    def _sync_events(self, timeout: float = 3) -> bool:
        """Send a marker event and return whether it arrived, which means that all earlier events did."""
        marker = f"marker-{next(self._numbers)}"
        with self.app.events.default_dispatcher() as dispatcher:
            dispatcher.send("test-marker", uuid=marker)
        return self.eventually(lambda: marker in self._events, timeout)

    def _on_event(self, event: dict[str, Any]) -> None:
        self._events[event.get("uuid") or event["hostname"]].append(event)
        if event["type"] == "task-sent":
            self._descendants[event.get("root_id")].add(event["uuid"])

    def get_events(self, source: str, prefix: str = "task-") -> list[dict[str, Any]]:
        """Return the events so far for a task ID or worker name, whose type starts with *prefix*.

        The client's ``task-sent`` events race with the worker's events, so they are sorted first.
        """
        events = [
            event for event in tuple(self._events[source]) if event["type"].startswith(prefix)
        ]
        if self.pool in ("threads", "gevent", "eventlet"):
            # Slots that share a process also share an event buffer, and publish it on different connections.
            events.sort(key=lambda event: event["timestamp"])
        return sorted(events, key=lambda event: event["type"] != "task-sent")

    def get_event_types(self, source: str, prefix: str = "task-") -> list[str]:
        """Return the types of the events that :meth:`get_events` returns."""
        return [event["type"] for event in self.get_events(source, prefix)]

    # Outcomes

    def wait_for_outcome(self, *results: Any) -> Any:
        """Wait for these tasks and the tasks that they spawn, and return their normalized outcomes."""

        def are_finished() -> bool:
            return all(map(self._is_finished, self._get_related_ids(*results)))

        def are_fully_reported() -> bool:
            return all(map(self._is_fully_reported, self._get_related_ids(*results)))

        def are_finished_after_events() -> bool:
            # Events that are still in transit may announce retries or child tasks.
            return are_finished() and self._sync_events() and are_finished()

        wait_until(are_finished_after_events, "the tasks finish", 60, POLL_INTERVAL)
        # A stock worker briefly holds a requeued message in memory only, which makes the task look finished.
        if not self.eventually(lambda: are_finished() and are_fully_reported() and are_finished()):
            # Some tasks never send a final event, on either kind of worker.
            wait_until(are_finished_after_events, "the tasks finish", 60, POLL_INTERVAL)
        outcomes = {
            task_id: self.get_outcome(task_id) for task_id in self._get_related_ids(*results)
        }
        for outcome in outcomes.values():
            outcome["parents"] = sorted(
                outcomes.get(parent, {}).get("name", "") for parent in outcome["parents"]
            )
        found = sorted(outcomes.values(), key=repr)
        return found[0] if len(found) == 1 else found

    def _get_related_ids(self, *results: Any) -> set[str]:
        """Return the IDs of these tasks and of all tasks that share a root with them."""
        ids = set()
        for result in results:
            ids |= _get_task_ids(result)
        roots = {
            event["root_id"] for task_id in ids for event in self.get_events(task_id, "task-sent")
        }
        return ids.union(*(self._descendants[root] for root in roots))

    def _is_finished(self, task_id: str) -> bool:
        """Return whether every message that was sent for a task has been processed."""
        signals = self.get_signals(task_id)
        ends = [name for name in signals if name.startswith(FINAL_SIGNALS)]
        if "retry" in signals and "postrun RETRY" not in signals and "postrun SUCCESS" in signals:
            ends.append("retry")  # The main process has retried the job of a dead child.
        requeued = [
            event for event in self.get_events(task_id, "task-rejected") if event["requeue"]
        ]
        if requeued and len(self.get_events(task_id, "task-received")) <= len(requeued):
            return False  # A strategies worker may have requeued the job to a list of its own.
        messages = get_unacked(self.broker, self.keys.kombu_list("celery"), keys=self.keys)
        return len(ends) >= len(self.get_events(task_id, "task-sent")) and not any(
            task_id in message for message in messages
        )

    def _is_fully_reported(self, task_id: str) -> bool:
        """Return whether all events and signals that the task's state implies have arrived."""
        meta, event_types, signals = (
            self.get_meta(task_id),
            self.get_event_types(task_id),
            self.get_signals(task_id),
        )
        retries = int(meta.get("retries") or 0)
        # At a hard time limit, prefork terminates the child, and both on_failure() and on_timeout() send an event.
        timed_out = self.pool == "prefork" and isinstance(meta["result"], TimeLimitExceeded)
        terminated = TERMINATED in signals
        return (
            FINAL_EVENTS.get(meta["status"], "task-rejected") in event_types
            # The state describes only the last attempt, and each attempt sends its event after its signal.
            and all(
                event_types.count(event) >= signals.count(signal)
                for signal, event in ATTEMPT_EVENTS.items()
            )
            and event_types.count("task-sent") > retries
            and event_types.count("task-retried") >= retries
            and (not timed_out or event_types.count("task-failed") >= 2)
            # A terminated task may send task_postrun after the worker has reported its state.
            and (not terminated or any(name.startswith("postrun") for name in signals))
            # A rejected message may be redelivered.
            and event_types.count("task-received") > event_types.count("task-rejected")
            and (meta["status"] != "REVOKED" or any(name.startswith("revoked") for name in signals))
        )

    def get_outcome(self, task_id: str) -> dict[str, Any]:
        """Return state, result, events and signals of one task, as they are now."""
        meta, events, signals = (
            self.get_meta(task_id),
            self.get_event_types(task_id),
            self.get_signals(task_id),
        )
        if self.pool == "prefork" and "failure TimeLimitExceeded" in signals:
            # Both workers send SIGKILL 0.1 s after SIGTERM, whether or not the child has been scheduled in between.
            signals = [signal for signal in signals if signal != "postrun None"]
            if self.stock and signals.count("failure TimeLimitExceeded") == 2:
                signals.remove("failure TimeLimitExceeded")  # Celery 5.7 sends it twice.
        if signals.count("prerun") > 1 or {"postrun None", TERMINATED} & {*signals}:
            # Events and signals from different processes arrive in any order.
            events, signals = sorted(events), sorted(signals)
        if VERSION < (5, 7) and self.pool not in ("prefork", "solo"):
            events = []  # Celery 5.6 drops events that several threads send concurrently.
        if "prerun" not in signals:
            # A stock worker prefetches waiting jobs, whereas a strategies worker leaves them in Redis.
            events = [event for event in events if event != "task-received"]
            signals = [signal for signal in signals if signal != "received"]
        if TERMINATED in signals:
            # A stock worker also reports success for a greenlet that it has terminated.
            events = [event for event in events if event != "task-succeeded"]
        outcome = {
            name: normalize(value, name) for name, value in meta.items() if name != "task_id"
        }
        return {
            **outcome,
            "stamped_headers": sorted(meta.get("stamped_headers") or ()),
            "parent_id": bool(meta.get("parent_id")),
            # A task that retries or replaces itself is sent more than once.
            "parents": [event["parent_id"] for event in self.get_events(task_id, "task-sent")],
            "events": events,
            "signals": signals,
            "output": self.get_output(task_id),
        }


def _get_task_ids(result: Any) -> set[str]:
    """Return the ids of all tasks that a result names."""
    ids = {result.id}
    if isinstance(result, GroupResult):
        ids = set().union(*map(_get_task_ids, result.results))
    return ids | _get_task_ids(result.parent) if result.parent is not None else ids
