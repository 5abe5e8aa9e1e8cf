"""Measure listing, deleting and moving jobs in a large backlog, and the longest Redis call that they cause.

python3 benchmarks/operations.py [--jobs 1000000] [--tenants 10000] [--layouts tenants plain whale unclassified]

About one job in ten belongs to the task that is moved, and another one in ten to the task that is deleted.
"""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

sys.path[0] = str(Path(__file__).resolve().parent.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate()

from celery_strategies.admin import Client, JobSelector  # noqa: E402
from celery_strategies.admin.collect import collect_snapshot  # noqa: E402
from celery_strategies.admin.connection import connect  # noqa: E402
from celery_strategies.broker.models import QueueOptions, QueueSpec  # noqa: E402
from tests.support.project import make_app  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402

LAYOUTS = {
    "tenants": "classified by tenant, as workers leave them",
    "plain": "one list, in a queue without tenants",
    "whale": "one list, of a single tenant",
    "unclassified": "with tenants, but no worker has classified them",
}
#: Calls that take longer are recorded, in microseconds.
SLOW_CALL = 2000


def publish(app: Any, client: Any, count: int, tenants: int) -> None:
    """Fill the queue with copies of a real message."""
    app.send_task("TASK", ("an argument", 42), task_id="TASK_ID", headers={"fair_key": "TENANT"})
    template = client.rpop("jobs")
    tasks = ("proj.moved", "proj.deleted", *["proj.other"] * 8)
    rng = random.Random(0)
    for start in range(0, count, 1000):
        messages = [
            template.replace("TASK_ID", f"{number:036}")
            .replace("TASK", rng.choice(tasks))
            .replace("TENANT", f"tenant-{number % tenants}")
            for number in range(start, min(count, start + 1000))
        ]
        client.lpush("jobs", *messages)


def measure(client: Any, name: str, operation: Callable[[], int]) -> None:
    """Print the time that an operation takes, its number of jobs, and its longest Redis call."""
    client.slowlog_reset()
    start = time.perf_counter()
    jobs = operation()
    seconds = time.perf_counter() - start
    calls = sorted(entry["duration"] / 1000 for entry in client.slowlog_get(100_000))
    longest = f"{calls[-1]:.1f} ms" if calls else f"under {SLOW_CALL / 1000:g} ms"
    over = sum(call > 20 for call in calls)
    print(
        f"  {name:<24}{seconds:7.2f} s  {jobs:>9,} jobs  longest call {longest}, {over} over 20 ms",
        flush=True,
    )


def run_layout(server: RedisServer, layout: str, count: int, tenants: int) -> None:
    """Build one kind of backlog, and measure each operation on it."""
    print(f"{layout}: {LAYOUTS[layout]}", flush=True)
    app = make_app(server.url, {"broker_url": server.url, "strategies_fair_share": True})
    client = server.client
    client.flushall()
    publish(app, client, count, 1 if layout == "whale" else tenants)
    with connect(app) as store:
        if layout != "plain":
            store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
        while layout in ("tenants", "whale") and store.classify("benchmark", QueueSpec("jobs")):
            pass
        jobs, moved, deleted = (
            Client(app),
            JobSelector(task="proj.moved"),
            JobSelector(queue="jobs", task="proj.deleted"),
        )
        measure(client, "first page", lambda: len(jobs.list_jobs().jobs))
        measure(client, "first page of a task", lambda: len(jobs.list_jobs(moved).jobs))
        measure(
            client, "status", lambda: collect_snapshot(app, store).get_queue("jobs").counts.waiting
        )
        measure(client, "count a task", lambda: jobs.delete(deleted, dry_run=True).changed)
        measure(client, "move a task", lambda: jobs.move(moved, "other", create=True).changed)
        measure(client, "delete a task", lambda: jobs.delete(deleted).changed)


def main() -> None:
    """Run the layouts that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--jobs", type=int, default=1_000_000)
    parser.add_argument("--tenants", type=int, default=10_000)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    options = parser.parse_args()
    slow_log = ("--slowlog-log-slower-than", str(SLOW_CALL), "--slowlog-max-len", "100000")
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(RedisServer(Path(folder), *slow_log)) as server,
    ):
        for layout in options.layouts:
            run_layout(server, layout, options.jobs, options.tenants)


if __name__ == "__main__":
    main()
