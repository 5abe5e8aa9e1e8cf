"""Measure the dashboard's load time, Redis CPU use and memory with a million jobs of 10,000 tenants.

    python3 benchmarks/page.py [--jobs 1000000] [--tenants 10000] [--seconds 20]

Needs chromium and chromedriver.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from celery_strategies.admin import connect  # noqa: E402
from celery_strategies.broker.models import QueueOptions, QueueSpec  # noqa: E402
from tests.support.project import make_app  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.web.browser import DashboardPage, DashboardServer, start_browser  # noqa: E402


def fill_queue(redis: RedisServer, jobs: int, tenants: int) -> None:
    """Publish jobs and classify them by tenant, as workers would."""
    app = make_app(redis.url, {"broker_url": redis.url})
    app.tasks["work"].apply_async(("a",), queue="jobs", headers={"fair_key": "tenant0"})
    message = redis.client.rpop("jobs")
    with connect(app) as store:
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
        browser = start_browser()
        try:
            with closing(
                DashboardServer(Path(name), redis.url, {"broker_url": redis.url})
            ) as dashboard:
                page = DashboardPage(browser, dashboard.address)
                page.open()
                page.wait_for_text("jobs waiting")
                begin = time.monotonic()
                page.open()
                page.wait_for_text("jobs waiting")
                print(f"first view: {time.monotonic() - begin:.1f} s")
                for view in ("overview", "tenants"):
                    page.open(view)
                    begin, before = time.monotonic(), get_cpu_seconds(redis)
                    time.sleep(args.seconds)
                    share = (get_cpu_seconds(redis) - before) / (time.monotonic() - begin)
                    print(f"{view}: {share:.1%} of a core of Redis")
                status = Path(f"/proc/{dashboard.process.pid}/status").read_text()
                memory = re.search(r"VmHWM:\s+(\d+)", status)
                assert memory
                print(f"memory: {int(memory[1]) / 1000:.0f} MB")
        finally:
            browser.quit()


if __name__ == "__main__":
    main()
