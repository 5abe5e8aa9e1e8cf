"""What the page costs, and how soon it shows something: with a million jobs of 10,000 tenants.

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

from celery_strategies.admin.connect import reach  # noqa: E402
from celery_strategies.broker.keys import Queue  # noqa: E402
from tests.support.project import make_app  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.web.browser import Reader, Site, start_browser  # noqa: E402


def fill(redis: RedisServer, jobs: int, tenants: int) -> None:
    """Queue jobs, and have each tenant's with it, as workers do."""
    app = make_app(redis.url, {"broker_url": redis.url})
    app.tasks["work"].apply_async(("a",), queue="jobs", headers={"fair_key": "tenant0"})
    message = redis.client.rpop("jobs")
    with reach(app) as store:
        store.set_queue("jobs", tenant="fair_key")
        for _ in range(jobs // tenants):
            names = (f"tenant{number}" for number in range(tenants))
            redis.client.lpush("jobs", *(message.replace("tenant0", name) for name in names))
            while store.assign("benchmark", Queue("jobs"), 1000):
                pass


def cpu(redis: RedisServer) -> float:
    """Return the seconds of CPU that Redis has used."""
    used = redis.client.info("cpu")
    return float(used["used_cpu_user"] + used["used_cpu_sys"])


def main() -> None:
    """Print the figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--jobs", type=int, default=1_000_000)
    parser.add_argument("--tenants", type=int, default=10_000)
    parser.add_argument("--seconds", type=int, default=20)
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, closing(RedisServer(Path(name))) as redis:
        fill(redis, chosen.jobs, chosen.tenants)
        browser = start_browser()
        try:
            with closing(Site(Path(name), redis.url, {"broker_url": redis.url})) as site:
                page = Reader(browser, site.address)
                page.open()
                page.see("jobs wait")
                begin = time.monotonic()
                page.open()
                page.see("jobs wait")
                print(f"first view: {time.monotonic() - begin:.1f} s")
                for view in ("now", "tenants"):
                    page.open(view)
                    begin, before = time.monotonic(), cpu(redis)
                    time.sleep(chosen.seconds)
                    share = (cpu(redis) - before) / (time.monotonic() - begin)
                    print(f"{view}: {share:.1%} of a core of Redis")
                status = Path(f"/proc/{site.process.pid}/status").read_text()
                memory = re.search(r"VmHWM:\s+(\d+)", status)
                assert memory
                print(f"memory: {int(memory[1]) / 1000:.0f} MB")
        finally:
            browser.quit()


if __name__ == "__main__":
    main()
