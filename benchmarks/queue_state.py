"""Measure the calls of Client beside backlogs of different sizes.

python3 benchmarks/queue_state.py [--jobs 1000000]

One tenant has ten jobs, and another has the rest. Each backlog is measured while it is new, and after a worker has
sorted it by tenant. The times are medians, in milliseconds.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parent.parent)
    from tools import environment

    environment.activate()

from celery import Celery

from celery_strategies import Client
from celery_strategies.admin.connection import connect
from celery_strategies.broker.models import QueueOptions, QueueSpec
from tests.support.redis_server import RedisServer

QUEUE, SMALL, BATCH_SIZE = "celery", 10, 10_000


def measure(call: Callable[[], object], rounds: int) -> float:
    """Return the median time of a call, in milliseconds."""
    times = []
    for _ in range(rounds):
        started_at = time.perf_counter()
        call()
        times.append(1000 * (time.perf_counter() - started_at))
    return statistics.median(times)


def print_row(label: str, queues: Client) -> None:
    """Measure each call. The searches are for a job that does not exist, which is their worst case."""
    times = (
        measure(lambda: queues.get_backlog(QUEUE), 500),
        measure(lambda: queues.get_backlog(QUEUE, "large"), 500),
        measure(lambda: queues.get_jobs(["x"], queue=QUEUE, tenant="small", timeout=600), 1),
        measure(lambda: queues.get_jobs(["x"], queue=QUEUE, timeout=600), 1),
    )
    print(f"{label:<20}", *(f"{each:>18.2f}" for each in times))


def run(server: RedisServer, jobs: int) -> None:
    """Publish a backlog, and measure it before and after it is sorted."""
    server.client.flushall()
    app = Celery(broker=server.url)
    app.conf.strategies_fair_share = True
    app.send_task("work", headers={"fair_key": "large"})
    message = server.client.rpop(QUEUE)
    for start in range(SMALL, jobs, BATCH_SIZE):
        server.client.lpush(QUEUE, *[message] * min(BATCH_SIZE, jobs - start))
    for _ in range(SMALL):
        app.send_task("work", headers={"fair_key": "small"})
    with closing(Client(app)) as queues, connect(app) as store:
        print_row(f"{jobs:,} new", queues)
        store.set_queue_options(QUEUE, QueueOptions(tenant_header="fair_key"))
        while store.classify("benchmark", QueueSpec(QUEUE)):
            pass
        assert queues.get_backlog(QUEUE, "large") == (jobs - SMALL, 0, 0)
        print_row(f"{jobs:,} sorted", queues)


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the largest backlog")
    jobs = parser.parse_args().jobs
    headings = ("backlog of queue", "backlog of tenant", "search in tenant", "search in queue")
    print(" " * 20, *(f"{each:>18}" for each in headings))
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder))
        try:
            for size in sorted({SMALL, min(10_000, jobs), jobs}):
                run(server, size)
        finally:
            server.stop()


if __name__ == "__main__":
    main()
