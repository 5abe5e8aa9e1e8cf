"""Measure what jobs leave in the memory of Redis.

python3 benchmarks/memory.py [--jobs 100000] [--cases failures keys]

failures  Jobs fail in ten queues, on a Redis of 25 MB with default settings. No publish may be refused.
keys      Each job has its own tenant, and its own key for a lock, a rate, @unique or @debounce. A minute after the last
          job, Redis must be within 1 MB of where it was before the first, apart from the statistics.

Both use a real worker, and keep at most 1,000 jobs waiting. The exit status is 1 if a case misses its bar.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)
    from tools import environment

    environment.activate()

from celery import Celery
from celery.exceptions import OperationalError
from redis.exceptions import ResponseError

from celery_strategies import debounce, limit, unique
from celery_strategies.broker.operations.store import open_store
from celery_strategies.broker.usage.storage import get_usage
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import Worker

QUEUES = [f"q{number}" for number in range(10)]
BATCH_SIZE, SETTLE_SECONDS = 500, 60

app = Celery("memory", broker=os.environ.get("BENCHMARK_REDIS"))
app.conf.update(strategies_fair_share=True, imports=["celery_strategies"])
for name in ("celery.app.trace", "celery.worker.strategy"):
    logging.getLogger(name).disabled = True


@app.task(name="fail")
def fail(payload: str) -> None:
    """Fail as a webhook does."""
    raise ConnectionError("the partner's API is down")


def define(name: str, decorator: Callable[[Any], Any]) -> Any:
    """Return a task that does nothing, with one of the decorators."""

    def job(number: int) -> None:
        """Do nothing."""

    return app.task(name=name)(decorator(job))


KEYED_TASKS = [
    define("lock", limit(to=1, key=lambda number: number)),
    define("rate", limit(rate="1/s", key=lambda number: number)),
    define("unique", unique(until="end")),
    define("debounce", debounce(0.1)),
]


def count_ended() -> int:
    """Return the number of jobs that have succeeded or failed."""
    with closing(open_store(app.connection_for_read())) as store:
        counters = [get_usage(store, queue, 0, 1).counters for queue in QUEUES]
    return sum(task.finished for each in counters for task in each.tasks.values())


def get_used_mb(client: Any) -> float:
    """Return the memory that counts toward ``maxmemory``."""
    return float(client.info("memory")["used_memory"] / 1e6)


def run_jobs(client: Any, numbers: range, publish: Callable[[int], object]) -> float:
    """Publish jobs, wait for their end, and return the most megabytes that Redis has used meanwhile."""
    peak = 0.0
    for number in numbers:
        publish(number)
        if number % BATCH_SIZE == 0:
            peak = max(peak, get_used_mb(client))
            target = number - BATCH_SIZE
            wait_until(lambda: count_ended() >= target, "a batch ends", 120)  # noqa: B023
    wait_until(lambda: count_ended() >= numbers.stop, "all jobs end", 120)
    return peak


def measure_failures(client: Any, count: int) -> bool:
    """Run the case ``failures``, and return whether it meets its bar."""
    client.config_set("maxmemory", "25mb")

    def publish(number: int) -> None:
        fail.apply_async(["x" * 2000], queue=QUEUES[number % 10], retry=False)

    try:
        peak = run_jobs(client, range(count), publish)
    except (OperationalError, ResponseError) as error:
        print(f"failures: a publish was refused after {count_ended():,} jobs: {error}")
        return False
    kept = sum(client.xlen(f"strategies:{{{queue}}}:dead") for queue in QUEUES)
    print(
        f"failures: {count:,} jobs, no publish refused, {kept:,} kept. "
        f"Redis used {peak:.1f} MB at most, and {get_used_mb(client):.1f} MB at the end"
    )
    return True


def measure_keys(client: Any, count: int) -> bool:
    """Run the case ``keys``, and return whether it meets its bar."""

    def publish(number: int) -> None:
        headers = {"fair_key": f"tenant-{number}", "fair_weight": 2, "fair_concurrency": 2}
        KEYED_TASKS[number % 4].apply_async([number], queue=QUEUES[0], headers=headers)

    # The base includes the connections and the cached scripts.
    run_jobs(client, range(20), publish)
    base = get_used_mb(client)
    peak = run_jobs(client, range(20, 20 + count), publish)
    time.sleep(SETTLE_SECONDS)
    growth, keys = get_used_mb(client) - base, client.keys()
    names = [key for key in keys if ":usage" in key or ":stats" in key]
    statistics = sum(client.memory_usage(key, samples=0) or 0 for key in names) / 1e6
    print(
        f"keys: {count:,} jobs, base {base:.2f} MB, peak {peak:.2f} MB. A minute later: {growth:+.2f} MB, of which "
        f"{statistics:.2f} MB are statistics, and {len(keys) - len(names)} other keys"
    )
    return growth - statistics <= 1


CASES = {"failures": measure_failures, "keys": measure_keys}


def main() -> None:
    """Run the cases that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    options = parser.parse_args()
    results = []
    with tempfile.TemporaryDirectory() as folder, closing(RedisServer(Path(folder))) as server:
        app.conf.broker_url = server.url
        for case in options.cases:
            worker = Worker(
                Path(folder),
                server.url,
                {"broker_url": server.url},
                ",".join(QUEUES),
                slots=2,
                project="benchmarks.memory",
                env={"BENCHMARK_REDIS": server.url},
            )
            with closing(worker):
                results.append(CASES[case](server.client, options.jobs))
            server.client.flushall()
            server.client.config_set("maxmemory", 0)
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
