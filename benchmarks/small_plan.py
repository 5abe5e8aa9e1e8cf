"""Run a day of the reference deployment on a small hosted plan, on stock Celery and here.

Redis has 25 MB and few connections. Beside the day's usual traffic and its deploy, one tenant floods a queue, and an
operator looks at the fleet and cancels some jobs. The script fails unless our workers run every other job, and Redis
accepts every write. These are counts, so the machine need not be quiet. It takes about three minutes.
"""

from __future__ import annotations

import argparse
import gc
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from celery import Celery
from processes import TIMEOUT, run_redis
from redis import Redis

from benchmarks.tables import format_table, write_sections

#: The title and the pool of each contender.
CONTENDERS = {
    "stock": ("stock Celery", "prefork"),
    "strategies": ("celery-strategies", "strategies"),
}
NAMES = tuple(CONTENDERS)
#: The jobs of the flood that the operator cancels.
MISTAKES = ("mistake-1", "mistake-2", "mistake-3")
#: When the flood begins, and how long each of its jobs takes, in seconds.
FLOOD_AT, FLOOD_JOB_SECONDS = 8, 0.01


def operate(app: Celery, pool: str) -> None:
    """Do what an operator would during a flood."""
    app.control.inspect().active()
    if pool != "strategies":
        app.control.revoke(list(MISTAKES))
        return
    # Importing the package would patch the stock contender's Celery.
    from celery_strategies import Client, JobSelector
    from celery_strategies.admin.diagnosis.doctor import run_checks

    run_checks(app)
    with closing(Client(app)) as client:
        client.pause(tenant="Coil")
        client.list_jobs(JobSelector(tenant="Coil"))
        cancelled = client.cancel(JobSelector(tenant="Coil", arguments="mistake"))
        client.resume(tenant="Coil")
    if cancelled.changed != len(MISTAKES):
        sys.exit(f"The cancel has missed jobs: {cancelled}")


def prepare_flood(redis: Any, names: Sequence[str]) -> list[bytes]:
    """Return a message for each name. On a busy machine, Celery would publish them no faster than they run."""
    import saas

    for name in names:
        saas.send_email.apply_async(("Coil", name, FLOOD_JOB_SECONDS), queue="bulk")
    return list(iter(lambda: redis.rpop("bulk"), None))


def flood(redis: Any, messages: Sequence[bytes], pool: str) -> None:
    """Publish 4,000 messages a second, and then call the operator."""
    import saas

    time.sleep(FLOOD_AT)
    for start in range(0, len(messages), 100):
        redis.lpush("bulk", *messages[start : start + 100])
        time.sleep(0.025)
    for name in MISTAKES:
        saas.send_email.apply_async(("Coil", name, 0), queue="bulk", task_id=name, countdown=3600)
    operate(saas.app, pool)


def measure(pool: str, megabytes: int, connections: int, flood_size: int) -> dict[str, int]:
    """Run a day on a new server. This needs a new process, because the app is configured when it is imported."""
    with (
        tempfile.TemporaryDirectory() as folder,
        run_redis(Path(folder)) as url,
        run_redis(Path(folder)) as data_url,
    ):
        os.environ.update(REDIS_URL=url, DATA_URL=data_url)
        if pool != "strategies":
            os.environ["STOCK_CELERY"] = "1"
        import saas
        from load import Fleet, build_day

        redis: Any = Redis.from_url(saas.url)
        redis.config_set("maxmemory", f"{megabytes}mb")
        redis.config_set("maxclients", connections)
        requests = build_day()
        names = [f"flood/{number}" for number in range(flood_size)]
        expected = {name for request in requests for name in (*request.jobs, *request.pages)}
        expected.update(names)
        messages = prepare_flood(redis, names)
        most_connections = ended = 0
        with Fleet(pool) as fleet, ThreadPoolExecutor() as executor:
            fleet.deploy()
            producers = [
                executor.submit(fleet.run_day, requests),
                executor.submit(flood, redis, messages, pool),
            ]
            deadline = time.monotonic() + TIMEOUT
            while ended < len(expected) and time.monotonic() < deadline:
                time.sleep(0.2)
                most_connections = max(most_connections, redis.info("clients")["connected_clients"])
                if (count := saas.redis.hlen(saas.ENDED)) > ended:
                    ended = count
                    deadline = time.monotonic() + TIMEOUT
            info = redis.info()
            missing = expected - set(saas.redis.hkeys(saas.ENDED))
            # Workers that wait for memory or a connection would not stop.
            redis.config_set("maxmemory", 0)
            redis.config_set("maxclients", 1000)
            errors = [error for producer in producers if (error := producer.exception())]
        gc.collect()  # The results of chords unsubscribe then, for which they need Redis.
    for error in errors:
        print(f"-P {pool}: {error!r}", file=sys.stderr)
    return {
        "jobs and pages": len(expected),
        "missing": len(missing),
        "failed producers": len(errors),
        "refused writes": info.get("errorstat_OOM", {}).get("count", 0),
        "peak memory, MB": round(info["used_memory_peak"] / 2**20),
        "peak connections": most_connections,
        "refused connections": info["rejected_connections"],
        "traffic, MB": round(
            (info["total_net_input_bytes"] + info["total_net_output_bytes"]) / 2**20
        ),
    }


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--megabytes", type=int, default=25)
    parser.add_argument("--connections", type=int, default=80)
    parser.add_argument("--flood", type=int, default=12_000, help="the number of jobs")


def run(args: argparse.Namespace) -> None:
    """Run the day for each contender, and print the results."""
    results = {}
    for name in args.names or NAMES:
        title, pool = CONTENDERS[name]
        with ProcessPoolExecutor(1, get_context("spawn")) as executor:
            day = executor.submit(measure, pool, args.megabytes, args.connections, args.flood)
            results[title] = day.result()
    rows = [
        (label, *(f"{figures[label]:,}" for figures in results.values())) for label in day.result()
    ]
    table = format_table(("", *results), rows)
    print(table)
    ours = results.get("celery-strategies", {})
    if any(map(ours.get, ("missing", "failed producers", "refused writes"))):
        sys.exit("celery-strategies has not got through the day")
    if args.write:
        write_sections({"small-plan": table})
