"""Measure how long Redis takes for a fetch, whatever waits: with few and many messages, and with few and many tenants.

Redis itself measures each call. A script that only moves a message runs in the same rounds: the ratio to it says more
than the microseconds of a machine that does other things, too.

    python benchmarks/fetch.py [--quick]
"""

from __future__ import annotations

import argparse
import itertools
import json
import statistics
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from kombu import Connection

from celery_strategies.broker.connect import open_store
from celery_strategies.broker.keys import Limit, Queue
from celery_strategies.broker.store import HASHES, SCRIPTS, Store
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
ROUNDS, CALLS, SLOTS = 15, 200, 40
#: Microseconds after which a call is too long: other clients wait meanwhile.
LONGEST = 10_000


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
    """A queue with so many messages of so many tenants (0 = a plain queue), and slots that fetch from it.

    Each job has one of so many limits (0 = none).
    """

    def __init__(
        self, store: Store, waiting: int, tenants: int, limits: int = 0, is_new: bool = False
    ) -> None:
        self.store, self.tenants, self.limits, self.is_new = store, tenants, limits, is_new
        kind = f"{tenants:,} tenants" if tenants else "plain"
        limited = f", {limits:,} limits" if limits else ""
        self.name = f"{kind}, {waiting:,} waiting{limited}" + (", each job new" if is_new else "")
        self.queue = Queue(self.name)
        self.numbers = itertools.count()
        self.costs: list[float] = []
        if tenants:
            store.set_queue(self.queue.name, tenant="tenant")
        self.tags = [""] * SLOTS
        self.fill(waiting)

    def fill(self, count: int) -> None:
        """Add messages, and have them at their tenants' places."""
        self.publish(count)
        while self.tenants and self.store.assign("worker", self.queue, 500) > 0:
            pass

    def publish(self, count: int) -> None:
        numbers = itertools.islice(self.numbers, count)
        while some := list(itertools.islice(numbers, 1000)):
            texts = [message(n, n % self.tenants if self.tenants else None) for n in some]
            self.store.link.call("LPUSH", self.queue.name, *texts)

    def run(self) -> None:
        """Let all slots fetch some messages, and note what a call has cost."""
        call = self.store.link.call
        call("SLOWLOG", "RESET")
        for _ in range(CALLS // SLOTS):
            if self.is_new:
                self.publish(SLOTS)
            self.fetch()
        self.costs.append(cost_of_scripts(self.store))  # Of all that a job has needed.
        for slot, tag in enumerate(self.tags):
            self.store.move("worker", slot, tag, "done")
        self.tags = [""] * SLOTS
        if not self.is_new:
            self.fill(CALLS)

    def fetch(self) -> None:
        """Have Redis answer all slots one after the other, as when it is busy: that is when its time counts."""
        calls = Calls()
        for slot, tag in enumerate(self.tags):
            Store(calls).fetch("worker", slot, tag, "priority", [self.queue])  # type: ignore[arg-type]
        self.tags = [reply[0].decode() for reply in self.store.link.ask(*calls.commands)]
        if self.limits:
            calls = Calls()
            for slot, tag in enumerate(self.tags):
                limit = Limit(f"limit {next(self.numbers) % self.limits}", most=1000)
                Store(calls).enter("worker", slot, tag, [limit])  # type: ignore[arg-type]
            assert not any(self.store.link.ask(*calls.commands))


class Calls:
    """In place of a connection: it only notes what would be sent."""

    def __init__(self) -> None:
        self.commands: list[tuple[object, ...]] = []

    def call(self, *command: object) -> None:
        self.commands.append(command)


class Baseline:
    """A script that does the least."""

    name = "only moving a message"

    def __init__(self, store: Store) -> None:
        self.store = store
        self.costs: list[float] = []
        self.hash = store.link.call("SCRIPT", "LOAD", BASELINE)

    def run(self) -> None:
        call = self.store.link.call
        call("LPUSH", "base", *(message(number, None) for number in range(CALLS)))
        call("SLOWLOG", "RESET")
        keys = "base", "base held", "base index"
        self.store.link.ask(*[("EVALSHA", self.hash, 3, *keys, number) for number in range(CALLS)])
        self.costs.append(cost_of_scripts(self.store))


def cost_of_scripts(store: Store) -> float:
    """Return what scripts have taken for a job since the last reset, in microseconds: the sum of their medians."""
    durations = defaultdict(list)
    for entry in store.link.call("SLOWLOG", "GET", 2 * CALLS):
        if entry[3][0] == b"EVALSHA":
            durations[entry[3][1]].append(entry[2])
    return sum(map(statistics.median, durations.values()))


def cases(store: Store, is_quick: bool) -> Iterator[Case | Baseline]:
    """Yield what is compared."""
    few, many = (1_000, 50_000) if is_quick else (10_000, 1_000_000)
    yield Baseline(store)
    for waiting in (few, many):
        yield Case(store, waiting, 0)
    for tenants, waiting in ((10, few), (10, many), (many // 10, many)):
        yield Case(store, waiting, tenants)
    yield Case(store, few, 10, is_new=True)
    for limits in (10, 10_000):
        yield Case(store, few, 0, limits)


def work_on_much(store: Store, many: int) -> None:
    """Do what goes through large numbers of messages, tenants, limits and slots."""
    queue = Queue("much")
    store.set_queue(queue.name, tenant="tenant")
    much = Case.__new__(Case)
    much.store, much.queue, much.numbers, much.tenants = store, queue, itertools.count(), many // 10
    much.fill(many)
    # Nobody may run, then all may again.
    store.set_limit(Limit("*", most=0), queue.name, "people")
    store.beat("large")
    for slot in range(1000):
        store.fetch("large", slot, "", "priority", [queue])
    store.set_limit(Limit("*"), queue.name, "nobody")
    limit = Limit("one for all", most=1)
    for slot in range(1000):
        if held := store.fetch("large", slot, "", "priority", [queue]):
            store.enter("large", slot, held.tag, [limit])
            store.fetch("large", slot, held.tag, "priority", [queue])
    store.set_limit(limit._replace(most=None))
    store.recount(0)
    store.leave("large")
    call = store.link.call
    for number in range(min(many, 20_000)):
        call("ZADD", store.keys.of_queue(queue.name, "delayed"), 1, f"{number} 0 {message(1, 1)}")
    while call("EXISTS", store.keys.of_queue(queue.name, "delayed")):
        store.due([queue.name])
    store.purge(queue.name)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--quick", action="store_true", help="with 50,000 messages instead of 1,000,000"
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(
            Path(folder), "--slowlog-log-slower-than", "0", "--slowlog-max-len", "1000"
        )
        try:
            store = open_store(Connection(server.url))
            store.beat("worker")
            for text in SCRIPTS.values():
                store.link.call("SCRIPT", "LOAD", text)
            found = list(cases(store, options.quick))
            for _ in range(ROUNDS):
                for case in found:
                    case.run()
            print("Working on much", file=sys.stderr)
            server.client.config_set("slowlog-log-slower-than", LONGEST)
            server.client.slowlog_reset()
            work_on_much(store, 50_000 if options.quick else 1_000_000)
            names = {hash_: name for name, hash_ in HASHES.items()}
            slow = Counter[str]()
            for entry in server.client.slowlog_get(1000):
                words = str(entry["command"]).replace("b'", "").split()
                if "EVALSHA" in words[0]:
                    name = names.get(words[1], "baseline")
                    slow[name] = max(slow[name], entry["duration"])
        finally:
            server.close()
    least = statistics.median(found[0].costs)
    print(f"{'Time of a call in Redis':44} {'median µs':>9} {'best':>6} {'ratio':>6}")
    for case in found:
        median = statistics.median(case.costs)
        print(f"{case.name:44} {median:9.1f} {min(case.costs):6.1f} {median / least:6.1f}")
    print(
        f"Scripts that took longer than {LONGEST // 1000} ms, and how many µs at most: {dict(slow)}"
    )


if __name__ == "__main__":
    main()
