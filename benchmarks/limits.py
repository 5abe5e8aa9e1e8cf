"""How exactly limits hold over a fleet, how fully they are used, and whom they keep waiting.

    python3 benchmarks/limits.py [--workers 8] [--seconds 60] [rate] [count] [others]

rate: 100 jobs a second over three queues. count: 10 jobs at once, of a second each. others: how long jobs wait that do
not have the limit, behind a backlog that has it.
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
TIMES = "benchmark:times"
QUEUES = ("a", "b", "c")


@contextmanager
def fleet(workers: int, slots: int, **settings: Any) -> Iterator[tuple[Celery, Any]]:
    """Start workers that read all queues, and yield an app that publishes, and a Redis client."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        server = stack.enter_context(closing(RedisServer(Path(folder))))
        env = {
            "BENCHMARK_REDIS": server.url,
            "BENCHMARK_SETTINGS": json.dumps(settings),
            "PYTHONPATH": f"{HERE.parent}:{HERE}",
        }
        options: Any = {"pool": "threads", "slots": slots, "project": "jobs", "env": env}
        for _ in range(workers):
            one = Worker(Path(folder), server.url, {}, ",".join(QUEUES), **options)
            stack.enter_context(closing(one))
        app = stack.enter_context(closing(Celery("jobs", broker=server.url)))
        app.conf.update(settings)
        yield app, server.client


def publish(app: Celery, count: int, seconds: float = 0, **options: Any) -> None:
    """Publish jobs that write down when they have ended, to all queues in turn."""
    with app.producer_pool.acquire(block=True) as producer:
        for queue in itertools.islice(itertools.cycle(QUEUES), count):
            where = {"queue": queue, **options}
            app.send_task("job", (seconds, True), producer=producer, ignore_result=True, **where)


def times(client: Any) -> list[float]:
    """Return when jobs have ended, in seconds."""
    return sorted(map(float, client.lrange(TIMES, 0, -1)))


def rate(workers: int, seconds: int) -> None:
    """Print how many jobs have started, of those that may."""
    limits = {"tasks": {"job": {"rate": "100/s"}}}
    with fleet(workers, 2, strategies_limits=limits) as (app, client):
        publish(app, 100 * (seconds + 10))
        wait_until(lambda: client.llen(TIMES) > 100 * (seconds + 2), "", 3 * seconds + 30, 0.1)
        found = times(client)[100:]  # Without the first second.
    started = sum(one < found[0] + seconds for one in found)
    most = max(sum(a <= b < a + 1 for b in found[i : i + 300]) for i, a in enumerate(found))
    print(f"100/s over {workers} workers and 3 queues: {started / seconds:.1f}/s in {seconds} s")
    print(f"  most in any second: {most}")


def count(workers: int, seconds: int) -> None:
    """Print how many jobs ran at once."""
    limits = {"tasks": {"job": {"to": 10}}}
    with fleet(workers, 3, strategies_limits=limits) as (app, client):
        publish(app, 10 * (seconds + 3), 1)
        wait_until(lambda: client.llen(TIMES) > 10 * seconds, "", 3 * seconds + 30, 0.1)
        ends = times(client)
    # The place of the job that ended n-th has the one that ends ten later: that started a second before.
    gaps = [1000 * (later - 1 - end) for end, later in zip(ends, ends[10:], strict=False)]
    print(f"to=10 with jobs of 1 s over {workers} workers: a place is free for")
    print(f"  {sorted(gaps)[len(gaps) // 2]:.0f} ms (median), {max(gaps):.0f} ms at most")


def others(workers: int, backlog: int = 100_000) -> None:
    """Print how long jobs wait that the limit does not concern, with free slots."""
    settings = {
        "strategies_fair_share": True,
        "strategies_limits": {"tenants": {"whale": {"rate": "10/s"}}},
    }
    with fleet(workers, 2, **settings) as (app, client):
        whale = {"fair_key": "whale"}
        app.send_task("job", (0, False), queue="late", headers=whale, ignore_result=True)
        raw = client.lpop("late")
        for _ in range(backlog // 1000):
            client.lpush("a", *[raw] * 1000)
        wait_until(lambda: client.llen("a") == 0, "the backlog is with its tenant", 60)
        kinds: dict[str, Any] = {
            "another tenant": {"headers": {"fair_key": "minnow"}},
            "no tenant": {},
            "urgent, of another tenant": {"headers": {"fair_key": "eel"}, "priority": 0},
            "another queue": {"queue": "b"},
        }
        for name, options in kinds.items():
            waits = []
            for _ in range(20):
                client.delete(TIMES)
                start = time.time()
                publish(app, 1, **{"queue": "a", **options})
                wait_until(lambda: client.llen(TIMES), interval=0.001)
                waits.append(1000 * (times(client)[-1] - start))
            waits.sort()
            print(f"behind {backlog:,} jobs over a limit, {name}: {waits[10]:.0f} ms", end="")
            print(f" (median), {waits[-1]:.0f} ms at most")


def main() -> None:
    """Measure what the command line names."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", default=["rate", "count", "others"])
    parser.add_argument("--workers", type=int, default=8)
    parser.add_argument("--seconds", type=int, default=60)
    chosen = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # End what runs, too.
    if "rate" in chosen.parts:
        rate(chosen.workers, chosen.seconds)
    if "count" in chosen.parts:
        count(chosen.workers, chosen.seconds)
    if "others" in chosen.parts:
        others(chosen.workers)


if __name__ == "__main__":
    main()
