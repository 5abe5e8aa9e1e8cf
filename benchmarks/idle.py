"""Compare the wakeup latency of idle workers, and their load on Redis, with stock Celery.

    python3 benchmarks/idle.py [--workers 1 50] [--pool prefork] [--rounds 5] [--jobs 100]

Both fleets run at once, each with its own Redis, and are measured alternately. Figures are medians over the rounds.
"Redis" is CPU time per job above the idle baseline. Connections are per worker.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from celery import Celery  # noqa: E402

from benchmarks.speed import TIMES_KEY, Tool, build_tools  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402


class Round(NamedTuple):
    """One round's latency percentiles, and Redis CPU time per job."""

    p50_ms: float
    p99_ms: float
    redis_cpu_us: float


class Fleet:
    """Idle workers of one kind, each with one slot."""

    def __init__(self, folder: Path, tool: Tool, count: int) -> None:
        self.server = RedisServer(folder)
        self.client = self.server.client
        self.workers = [
            subprocess.Popen(
                [*tool.command, "-n", f"{number}@idle"],
                cwd=HERE,
                env={**os.environ, "BENCHMARK_REDIS": self.server.url, **tool.env},
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            for number in range(count)
        ]
        with Celery(broker=self.server.url) as app:
            wait_until(lambda: len(app.control.ping(timeout=2)) == count, "all are ready", 300)
            app.send_task("job", (0, True), queue="other")
        self.message: Any = json.loads(self.client.rpop("other"))  # type: ignore[arg-type]
        self.connections = round(self.client.info("clients")["connected_clients"] / count)  # type: ignore[index]

    def measure_latency(self) -> float:
        """Queue a job, and return how many milliseconds later it ran."""
        self.message["headers"]["id"] = self.message["properties"]["delivery_tag"] = str(
            uuid.uuid4()
        )
        text, start = json.dumps(self.message), time.time()
        self.client.lpush("jobs", text)
        _, end = self.client.blpop([TIMES_KEY], 30)  # type: ignore[misc]
        return (float(end) - start) * 1000

    def get_cpu_time(self) -> float:
        """Return the total CPU time of Redis, in microseconds."""
        info: Any = self.client.info("cpu")
        return (info["used_cpu_user"] + info["used_cpu_sys"]) * 1e6

    def measure(self, jobs: int) -> Round:
        """Publish *jobs* jobs one by one, letting the workers go idle in between."""
        before, start = self.get_cpu_time(), time.monotonic()
        times = []
        for _ in range(jobs):
            time.sleep(random.uniform(0.02, 0.1))
            times.append(self.measure_latency())
        busy, seconds = self.get_cpu_time(), time.monotonic() - start
        time.sleep(seconds)
        idle = self.get_cpu_time() - busy
        return Round(
            median(times),
            quantiles(times, n=100, method="inclusive")[98],
            (busy - before - idle) / jobs,
        )

    def close(self) -> None:
        """Kill the workers and the server."""
        for worker in self.workers:
            os.killpg(worker.pid, signal.SIGKILL)
        for worker in self.workers:
            worker.wait()
        self.server.close()


def compare(pool: str, count: int, rounds: int, jobs: int) -> dict[str, tuple[Round, int]]:
    """Return the medians and the connections per worker of each of the two fleets."""
    tools, fleets = build_tools(1), {}
    found: dict[str, list[Round]] = {"celery": [], "strategies": []}
    with ExitStack() as stack:
        for name in found:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            fleets[name] = stack.enter_context(
                closing(Fleet(folder, tools[f"{name} {pool}"], count))
            )
        for _ in range(rounds):
            for name, fleet in fleets.items():
                found[name].append(fleet.measure(jobs))
    return {
        name: (Round(*map(median, zip(*found[name], strict=True))), fleet.connections)
        for name, fleet in fleets.items()
    }


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 50])
    parser.add_argument("--pool", default="prefork")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=100, help="in each round")
    args = parser.parse_args()
    print(f"{'workers':>7} {'':10} {'p50 ms':>8} {'p99 ms':>8} {'Redis µs':>8} {'connections':>12}")
    for count in args.workers:
        for name, (medians, connections) in compare(
            args.pool, count, args.rounds, args.jobs
        ).items():
            figures = " ".join(f"{value:8.2f}" for value in medians)
            print(f"{count:7} {name:10} {figures} {connections:12}", flush=True)


if __name__ == "__main__":
    main()
