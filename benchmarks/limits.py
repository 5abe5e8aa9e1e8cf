"""Measure the accuracy and utilization of limits across workers, and their effect on unrelated jobs.

    python3 benchmarks/limits.py [--workers 8] [--seconds 60] [rate] [concurrency] [isolation]

rate: 100 jobs per second over three queues. concurrency: 10 one-second jobs at once. isolation: the latency of
unlimited jobs behind a throttled backlog.
"""

from __future__ import annotations

import argparse
import itertools
import json
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from celery import Celery  # noqa: E402

from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402
from tests.support.worker import Worker  # noqa: E402

#: As in jobs.py.
TIMES_KEY = "benchmark:times"
QUEUES = ("a", "b", "c")


@contextmanager
def run_fleet(workers: int, slots: int, **settings: Any) -> Iterator[tuple[Celery, Any]]:
    """Start workers on all queues, and yield a producer app and a Redis client."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = stack.enter_context(closing(RedisServer(Path(folder))))
        env = {
            "BENCHMARK_REDIS": server.url,
            "BENCHMARK_SETTINGS": json.dumps(settings),
            "PYTHONPATH": f"{HERE.parent}:{HERE}",
        }
        options: Any = {"pool": "threads", "slots": slots, "project": "jobs", "env": env}
        for _ in range(workers):
            item = Worker(Path(folder), server.url, {}, ",".join(QUEUES), **options)
            stack.enter_context(closing(item))
        app = stack.enter_context(closing(Celery("jobs", broker=server.url)))
        app.conf.update(settings)
        yield app, server.client


def publish(app: Celery, count: int, seconds: float = 0, **options: Any) -> None:
    """Publish jobs that record their completion time, rotating through the queues."""
    with app.producer_pool.acquire(block=True) as producer:
        for queue in itertools.islice(itertools.cycle(QUEUES), count):
            where = {"queue": queue, **options}
            app.send_task("job", (seconds, True), producer=producer, ignore_result=True, **where)


def get_completion_times(client: Any) -> list[float]:
    """Return the recorded completion times as sorted Unix timestamps."""
    return sorted(map(float, client.lrange(TIMES_KEY, 0, -1)))


def measure_rate(workers: int, seconds: int) -> None:
    """Print the achieved rate under a limit of 100 jobs per second."""
    limits = {"tasks": {"job": {"rate": "100/s"}}}
    with run_fleet(workers, 2, strategies_limits=limits) as (app, client):
        publish(app, 100 * (seconds + 10))
        wait_until(lambda: client.llen(TIMES_KEY) > 100 * (seconds + 2), "", 3 * seconds + 30, 0.1)
        found = get_completion_times(client)[100:]  # Without the first second.
    started = sum(item < found[0] + seconds for item in found)
    peak = max(sum(a <= b < a + 1 for b in found[i : i + 300]) for i, a in enumerate(found))
    print(f"100/s over {workers} workers and 3 queues: {started / seconds:.1f}/s in {seconds} s")
    print(f"  peak in any second: {peak}")


def measure_concurrency(workers: int, seconds: int) -> None:
    """Print how long released capacity stays unused under a concurrency limit."""
    limits = {"tasks": {"job": {"to": 10}}}
    with run_fleet(workers, 3, strategies_limits=limits) as (app, client):
        publish(app, 10 * (seconds + 3), 1)
        wait_until(lambda: client.llen(TIMES_KEY) > 10 * seconds, "", 3 * seconds + 30, 0.1)
        ends = get_completion_times(client)
    # Job n + 10 takes the capacity that job n released, and starts one second before it completes.
    gaps = [1000 * (later - 1 - end) for end, later in zip(ends, ends[10:], strict=False)]
    print(f"to=10 with jobs of 1 s over {workers} workers: released capacity is unused for")
    print(f"  {sorted(gaps)[len(gaps) // 2]:.0f} ms (median), {max(gaps):.0f} ms at most")


def measure_isolation(workers: int, backlog: int = 100_000) -> None:
    """Print the latency of unlimited jobs behind a throttled backlog, while slots are free."""
    settings = {
        "strategies_fair_share": True,
        "strategies_limits": {"tenants": {"whale": {"rate": "10/s"}}},
    }
    with run_fleet(workers, 2, **settings) as (app, client):
        whale = {"fair_key": "whale"}
        app.send_task("job", (0, False), queue="late", headers=whale, ignore_result=True)
        raw = client.lpop("late")
        for _ in range(backlog // 1000):
            client.lpush("a", *[raw] * 1000)
        wait_until(lambda: client.llen("a") == 0, "the backlog is classified", 60)
        kinds: dict[str, Any] = {
            "another tenant": {"headers": {"fair_key": "minnow"}},
            "no tenant": {},
            "urgent, of another tenant": {"headers": {"fair_key": "eel"}, "priority": 0},
            "another queue": {"queue": "b"},
        }
        for name, options in kinds.items():
            waits = []
            for _ in range(20):
                client.delete(TIMES_KEY)
                start = time.time()
                publish(app, 1, **{"queue": "a", **options})
                wait_until(lambda: client.llen(TIMES_KEY), interval=0.001)
                waits.append(1000 * (get_completion_times(client)[-1] - start))
            waits.sort()
            print(f"behind {backlog:,} jobs over a limit, {name}: {waits[10]:.0f} ms", end="")
            print(f" (median), {waits[-1]:.0f} ms at most")


def main() -> None:
    """Run the benchmarks selected on the command line and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=["rate", "concurrency", "isolation"])
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--seconds", type=int, default=60)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    if "rate" in args.parts:
        measure_rate(args.workers, args.seconds)
    if "concurrency" in args.parts:
        measure_concurrency(args.workers, args.seconds)
    if "isolation" in args.parts:
        measure_isolation(args.workers)


if __name__ == "__main__":
    main()
