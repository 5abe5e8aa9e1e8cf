"""Measure the dashboard's page times, Redis CPU use and memory with a million jobs of 10,000 tenants.

    python3 benchmarks/page.py [--jobs 1000000] [--tenants 10000] [--seconds 20]

Each page is requested in turn for the given time, so some requests coincide with a new snapshot.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import median
from urllib.request import urlopen

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from celery_strategies.admin.connection import connect  # noqa: E402
from celery_strategies.broker.models import QueueOptions, QueueSpec, RaisedError, WorkerInfo  # noqa: E402
from tests.support.project import make_app  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.web.browser import DashboardServer  # noqa: E402

#: As many as the default retention keeps.
FAILED_JOBS = 10_000
PAGES = (
    *("", "queues", "queue?name=jobs", "tenants", "tenants?sort=-latency", "tenants?search=7777"),
    *("tasks", "workers", "limits", "failures", "audit-log", "jobs", "jobs?state=failed"),
    *("jobs?tenant=tenant7777", "jobs?task=missing"),
)


def fill_queue(redis: RedisServer, jobs: int, tenants: int) -> None:
    """Publish jobs and classify them by tenant, as workers would. Some more have failed."""
    app = make_app(redis.url, {"broker_url": redis.url})
    app.tasks["work"].apply_async(("a",), queue="jobs", headers={"fair_key": "tenant0"})
    message = redis.client.rpop("jobs")
    with connect(app) as store:
        redis.client.lpush("jobs", *[message] * FAILED_JOBS)
        store.heartbeat("benchmark", WorkerInfo("benchmark", stale_after=3600))
        for _ in range(FAILED_JOBS):
            reservation = store.fetch("benchmark", 0, [QueueSpec("jobs")])
            store.keep_failed(reservation.tag, RaisedError("ValueError", "invalid", "line\n" * 200))
        store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
        for _ in range(jobs // tenants):
            names = (f"tenant{number}" for number in range(tenants))
            redis.client.lpush("jobs", *(message.replace("tenant0", name) for name in names))
            while store.classify("benchmark", QueueSpec("jobs"), 1000):
                pass


def get_cpu_seconds(redis: RedisServer) -> float:
    """Return the seconds of CPU that Redis has used."""
    used = redis.client.info("cpu")
    return float(used["used_cpu_user"] + used["used_cpu_sys"])


def time_request(url: str) -> float:
    """Return the seconds that the server takes to send a page."""
    begin = time.monotonic()
    with urlopen(url) as response:
        response.read()
    return time.monotonic() - begin


def measure(dashboard: DashboardServer, redis: RedisServer, seconds: int) -> None:
    """Print the time of each page, the load of an open overview on Redis, and the server's memory."""
    print(f"first page after the start: {time_request(dashboard.address):.1f} s")
    times: dict[str, list[float]] = {page: [] for page in PAGES}
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for page in PAGES:
            times[page].append(time_request(dashboard.address + page))
    for page, values in times.items():
        print(f"/{page:<24} median {median(values):.2f} s, slowest {max(values):.2f} s")
    begin, before = time.monotonic(), get_cpu_seconds(redis)
    while time.monotonic() < begin + seconds:
        time_request(dashboard.address)
        time.sleep(2)  # As often as a browser refreshes.
    share = (get_cpu_seconds(redis) - before) / (time.monotonic() - begin)
    print(f"an open overview: {share:.1%} of a core of Redis")
    memory = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{dashboard.process.pid}/status").read_text())
    assert memory
    print(f"memory: {int(memory[1]) / 1000:.0f} MB")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--jobs", type=int, default=1_000_000)
    parser.add_argument("--tenants", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=20)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, closing(RedisServer(Path(name))) as redis:
        fill_queue(redis, args.jobs, args.tenants)
        settings = {"broker_url": redis.url}
        with closing(DashboardServer(Path(name), redis.url, settings)) as dashboard:
            measure(dashboard, redis, args.seconds)


if __name__ == "__main__":
    main()
