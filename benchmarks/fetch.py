"""Measure how long Redis takes for a fetch, whatever waits: with few and many messages, and with few and many tenants.

Redis itself measures each call. A script that only moves a message runs in the same rounds: the ratio to it says more
than the microseconds of a machine that does other things, too.

    python benchmarks/fetch.py [--quick]
"""

from __future__ import annotations

import argparse
import itertools
import json
import logging
import statistics
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from kombu import Connection

from celery_strategies.broker.connection import RedisConnection
from celery_strategies.broker.models import (
    DeliveryTag,
    LimitId,
    QueueOptions,
    QueueSpec,
    RequeueReason,
    TaskLimit,
    WorkerInfo,
)
from celery_strategies.broker.operations.browse import MessageReader
from celery_strategies.broker.operations.editing import Edit, QueueEditor
from celery_strategies.broker.operations.store import open_store
from celery_strategies.broker.scripts import SCRIPT_NAMES, load_script
from celery_strategies.broker.store import Store
from celery_strategies.settings import LimitRule
from tests.support.redis_server import RedisServer

#: The least that a fetch has to write.
BASELINE = """
local raw = redis.call('RPOP', KEYS[1])
redis.call('HSET', KEYS[2], ARGV[1], raw)
redis.call('ZADD', KEYS[3], 1, ARGV[1])
redis.call('HDEL', KEYS[2], ARGV[1])
redis.call('ZREM', KEYS[3], ARGV[1])
return raw
"""
STATS_ENTRY = b"1500 succeeded:3:proj.tasks.send"
ROUNDS, CALLS, SLOTS = 15, 200, 40
#: Microseconds after which a call is too long: other clients wait meanwhile.
SLOW_CALL_US = 10_000


def message(number: int, tenant: int | None) -> str:
    """Return a message like Celery's, of about 700 bytes."""
    headers = {"id": str(number), "task": "proj.tasks.send", "argsrepr": "x" * 300}
    if tenant is not None:
        headers["tenant"] = f"tenant-{tenant}"
    properties = {
        "correlation_id": str(number),
        "delivery_mode": 2,
        "delivery_info": {"exchange": "", "routing_key": "jobs"},
        "priority": 0,
        "delivery_tag": str(number),
    }
    return json.dumps({"body": "W10=" * 50, "headers": headers, "properties": properties})


class Case:
    """A backlog of *waiting* jobs, spread over *tenants* (0 for a plain queue) and *limits* (0 for none)."""

    def __init__(
        self, store: Store, waiting: int, tenants: int, limits: int = 0, is_new: bool = False
    ) -> None:
        self.store, self.tenants, self.limits, self.is_new = store, tenants, limits, is_new
        kind = f"{tenants:,} tenants" if tenants else "plain"
        limited = f", {limits:,} limits" if limits else ""
        self.name = f"{kind}, {waiting:,} waiting{limited}" + (", each job new" if is_new else "")
        self.queue = QueueSpec(self.name)
        self.numbers = itertools.count()
        self.costs: list[float] = []
        if tenants:
            store.set_queue_options(self.queue.name, QueueOptions(tenant_header="tenant"))
        self.tags = [None] * SLOTS
        self.fill(waiting)

    def fill(self, count: int) -> None:
        """Publish and classify messages."""
        self.publish(count)
        while self.tenants and self.store.classify("worker", self.queue):
            pass

    def publish(self, count: int) -> None:
        numbers = itertools.islice(self.numbers, count)
        while some := list(itertools.islice(numbers, 1000)):
            texts = [message(n, n % self.tenants if self.tenants else None) for n in some]
            self.store.connection.execute("LPUSH", self.queue.name, *texts)

    def run(self) -> None:
        """Let all slots fetch some messages, and note what a call has cost."""
        call = self.store.connection.execute
        call("SLOWLOG", "RESET")
        for _ in range(CALLS // SLOTS):
            if self.is_new:
                self.publish(SLOTS)
            self.fetch()
        self.costs.append(get_script_time_us(self.store))
        for tag in self.tags:
            self.store.ack(tag)
        self.tags = [None] * SLOTS
        if not self.is_new:
            self.fill(CALLS)

    def fetch(self) -> None:
        """Pipeline one fetch for each slot, so that Redis is measured while busy."""
        store = self.store
        with CommandRecorder(store.connection) as commands:
            for slot, tag in enumerate(self.tags):
                store.fetch("worker", slot, [self.queue], ack=tag, stats_entry=STATS_ENTRY)
        replies = store.connection.pipeline(*commands)
        self.tags = [DeliveryTag.parse(reply[0][0].decode()) for reply in replies]
        if self.limits:
            with CommandRecorder(store.connection) as commands:
                for tag in self.tags:
                    name = f"limit {next(self.numbers) % self.limits}"
                    store.acquire_limits(tag, [TaskLimit(name, LimitRule(1000))])
            assert all(store.connection.pipeline(*commands))


class CommandRecorder:
    """Makes a connection record its commands instead of sending them."""

    def __init__(self, connection: RedisConnection) -> None:
        self.connection = connection
        self.commands: list[tuple[object, ...]] = []

    def __enter__(self) -> list[tuple[object, ...]]:
        self.connection.execute = self.record  # type: ignore[method-assign]
        return self.commands

    def record(self, *command: object) -> list[None]:
        """Return the reply of a fetch that has found nothing."""
        self.commands.append(command)
        return [None, None, None]

    def __exit__(self, *_: object) -> None:
        del self.connection.execute


class Baseline:
    """A script that does the least."""

    name = "only moving a message"

    def __init__(self, store: Store) -> None:
        self.store = store
        self.costs: list[float] = []
        self.hash = store.connection.execute("SCRIPT", "LOAD", BASELINE)

    def run(self) -> None:
        call = self.store.connection.execute
        call("LPUSH", "base", *(message(number, None) for number in range(CALLS)))
        call("SLOWLOG", "RESET")
        keys = "base", "base held", "base index"
        self.store.connection.pipeline(
            *[("EVALSHA", self.hash, 3, *keys, number) for number in range(CALLS)]
        )
        self.costs.append(get_script_time_us(self.store))


def get_script_time_us(store: Store) -> float:
    """Return what scripts have taken for a job since the last reset, in microseconds: the sum of their medians."""
    durations = defaultdict(list)
    for entry in store.connection.execute("SLOWLOG", "GET", 2 * CALLS):
        if entry[3][0] in (b"EVALSHA", b"FCALL"):
            durations[entry[3][1]].append(entry[2])
    return sum(map(statistics.median, durations.values()))


def cases(store: Store, is_quick: bool) -> Iterator[Case | Baseline]:
    """Yield the cases to measure."""
    few, many = (1_000, 50_000) if is_quick else (10_000, 1_000_000)
    yield Baseline(store)
    for waiting in (few, many):
        yield Case(store, waiting, 0)
    for tenants, waiting in ((10, few), (10, many), (many // 10, many)):
        yield Case(store, waiting, tenants)
    yield Case(store, few, 10, is_new=True)
    for limits in (10, 10_000):
        yield Case(store, few, 0, limits)


def run_bulk_operations(store: Store, many: int) -> None:
    """Run the operations that process large numbers of messages, tenants, limits and slots."""
    queue = QueueSpec("bulk")
    store.set_queue_options(queue.name, QueueOptions(tenant_header="tenant"))
    bulk = Case.__new__(Case)
    bulk.store, bulk.queue, bulk.numbers, bulk.tenants = store, queue, itertools.count(), many // 10
    bulk.fill(many)
    # Block all tenants, then unblock them.
    store.override_limit(LimitId.for_selection(queue.name, "*"), LimitRule(0))
    store.heartbeat("large", WorkerInfo("large"))
    for slot in range(1000):
        store.fetch("large", slot, [queue])
    store.override_limit(LimitId.for_selection(queue.name, "*"), None)
    limit = TaskLimit("shared", LimitRule(1))
    for slot in range(1000):
        if held := store.fetch("large", slot, [queue]):
            store.acquire_limits(held.tag, [limit])
            store.fetch("large", slot, [queue], ack=held.tag)
    store.set_default_limit(LimitId.for_task(limit.name), LimitRule())
    store.reconcile_running()
    store.unregister("large")
    call = store.connection.execute
    for number in range(min(many, 20_000)):
        call("ZADD", store.keys.scheduled(queue.name), 1, f"{number} 0 {message(1, 1)}")
    while call("EXISTS", store.keys.scheduled(queue.name)):
        store.promote_scheduled([queue.name])
    store.purge(queue.name)


def measure_large_messages(server: RedisServer, store: Store) -> dict[str, int]:
    """Take 100 messages of 500 kB through every script that moves them. Return each script's longest call in µs."""
    server.client.flushall()
    server.client.config_set("slowlog-log-slower-than", 100)
    server.client.config_set("slowlog-max-len", 100_000)
    server.client.slowlog_reset()
    queue, blocked = QueueSpec("large"), TaskLimit("blocked", LimitRule(0))
    store.set_queue_options(queue.name, QueueOptions(tenant_header="tenant"))
    for number in range(100):
        server.client.lpush(
            queue.name,
            json.dumps(json.loads(message(number, number % 5)) | {"body": "x" * 500_000}),
        )
    settlements = (
        lambda tag: store.schedule(tag, 0),
        lambda tag: store.requeue(tag, RequeueReason.CRASHED),
        lambda tag: store.admit_suspect(tag, 5),  # Left for unregister().
        lambda tag: (
            store.acquire_limits(tag, [blocked])
            if tag.slot % 2
            else store.dead_letter(tag, "benchmark")
        ),
    )
    for settle in settlements:
        store.heartbeat("worker", WorkerInfo("worker"))
        store.classify("worker", queue)
        for reservation in [store.fetch("worker", slot, [queue]) for slot in range(100)]:
            settle(reservation.tag)
        store.unregister("worker", max_deliveries=5)
        while store.promote_scheduled([queue.name]) is not None:
            pass
    while failure := store.claim_failure([queue.name], 60_000):
        store.confirm_failure(failure)
    editor = QueueEditor(store, queue.name, lambda _: None)
    for letters in MessageReader(store).iter_failed(queue.name):
        editor.apply(Edit(letter, letter.raw, queue.name) for letter in letters)
    while store.rollback(queue.name):
        pass
    store.purge(queue.name)
    return get_longest_calls(store)


def get_longest_calls(store: Store) -> dict[str, int]:
    """Return the longest call of each script in the slow log, in microseconds."""
    names = {load_script(name).sha1.encode(): name for name in SCRIPT_NAMES}
    longest = Counter[str]()
    for _, _, duration, command, *_ in store.connection.execute("SLOWLOG", "GET", 100_000):
        if command[0] in (b"EVALSHA", b"FCALL"):
            name = names.get(command[1]) or command[1].decode().split("_", 2)[2]
            longest[name] = max(longest[name], duration)
    return dict(longest.most_common())


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--quick", action="store_true", help="with 50,000 messages instead of 1,000,000"
    )
    options = parser.parse_args()
    logging.disable()  # Each dead letter would be logged.
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(
            Path(folder), "--slowlog-log-slower-than", "0", "--slowlog-max-len", "1000"
        )
        try:
            store = open_store(Connection(server.url))
            store.heartbeat("worker", WorkerInfo("worker"))
            for name in SCRIPT_NAMES:
                store.connection.execute("SCRIPT", "LOAD", load_script(name).source)
            found = list(cases(store, options.quick))
            for _ in range(ROUNDS):
                for case in found:
                    case.run()
            print("Running bulk operations", file=sys.stderr)
            server.client.config_set("slowlog-log-slower-than", SLOW_CALL_US)
            server.client.slowlog_reset()
            run_bulk_operations(store, 50_000 if options.quick else 1_000_000)
            slow = get_longest_calls(store)
            large = measure_large_messages(server, store)
        finally:
            server.close()
    least = statistics.median(found[0].costs)
    print(f"{'Time of a call in Redis':44} {'median µs':>9} {'best':>6} {'ratio':>6}")
    for case in found:
        median = statistics.median(case.costs)
        print(f"{case.name:44} {median:9.1f} {min(case.costs):6.1f} {median / least:6.1f}")
    print(
        f"Scripts that took longer than {SLOW_CALL_US // 1000} ms, and how many µs at most: {slow}"
    )
    print(f"Longest calls with messages of 500 kB, in µs: {large}")


if __name__ == "__main__":
    main()
