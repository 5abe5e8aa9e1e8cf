"""Measure what checkpoints achieve and cost, on real workers.

    python3 benchmarks/long_jobs.py [--seconds 60] [--pool prefork]

One tenant holds all four slots with jobs that call `checkpoint()` every 0.2 s, and have a time slice of 1 s. This takes
about two minutes, and needs a machine that does nothing else.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from random import Random
from subprocess import Popen

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from celery import Celery  # noqa: E402

from benchmarks import speed  # noqa: E402
from celery_strategies.simulation.replay import Waits  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402

SLOTS = 4
#: The seconds between two checkpoints.
STEP = 0.2
#: The keys of ``jobs.py``.
STARTS_KEY, STEPS_KEY, TIMES_KEY = "benchmark:starts", "benchmark:steps", "benchmark:times"


class Scene:
    """A Redis server with a producer, to which workers can be added."""

    def __init__(self, stack: ExitStack, pool: str) -> None:
        self._stack, self._tool = stack, speed.build_tools(SLOTS)[f"tenants {pool}"]
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.server = stack.enter_context(closing(RedisServer(self._folder)))
        self.client = self.server.client
        self._app = stack.enter_context(Celery(broker=self.server.url, set_as_current=False))

    def start_worker(self) -> Popen[bytes]:
        """Start a worker, which is killed at the end of the scene."""
        log = self._folder / f"{time.time()}.log"
        return self._stack.enter_context(speed.run_worker(self._tool, self.server.url, log))

    def send(self, task: str, tenant: str, *arguments: object) -> None:
        """Publish a job."""
        self._app.send_task(task, arguments, queue="jobs", headers={"fair_key": tenant})

    def count_steps(self) -> Counter[str]:
        """Return how often each step has run. A step is named ``<job>:<number>``, and a run ``<job>:run``."""
        return Counter(self.client.lrange(STEPS_KEY, 0, -1))

    def fill(self, steps: int) -> Popen[bytes]:
        """Start a worker, and wait until each of its slots runs a long job."""
        for number in range(SLOTS):
            self.send("long_job", "heavy", number, steps, STEP)
        worker = self.start_worker()
        wait_until(lambda: sum(":0" in name for name in self.count_steps()) == SLOTS, "all run", 60)
        return worker

    def finish(self, steps: int) -> str:
        """Wait for the long jobs, and describe their runs."""
        expected = {f"{job}:{step}" for job in range(SLOTS) for step in range(steps)}
        wait_until(lambda: expected <= self.count_steps().keys(), "all have ended", steps, 0.5)
        counts = self.count_steps()
        repeated = sum(counts[name] - 1 for name in expected)
        resumed = sum(counts[f"{job}:run"] - 1 for job in range(SLOTS))
        return f"{resumed} resumptions, {repeated} of {len(expected):,} steps repeated"


@contextmanager
def open_scene(pool: str) -> Iterator[Scene]:
    """Yield a new scene."""
    with ExitStack() as stack:
        yield Scene(stack, pool)


def measure_waits(scene: Scene, seconds: float) -> str:
    """Let another tenant send two short jobs a second, at random."""
    steps, random, published = round(seconds / STEP), Random(1), []
    scene.fill(steps)
    deadline = time.monotonic() + 0.9 * seconds
    while time.monotonic() < deadline:
        published.append(time.time())
        scene.send("logged_job", "light", len(published) - 1, 0.05)
        time.sleep(random.expovariate(2))
    runs, starts = scene.finish(steps), scene.client.hgetall(STARTS_KEY)
    p50, p95 = Waits.summarize(float(starts[str(n)]) - at for n, at in enumerate(published))
    return f"{len(published)} short jobs have waited {p50:.2f} s (p50), {p95:.2f} s (p95); {runs}"


def measure_alone(scene: Scene) -> str:
    """Let the tenant's own jobs wait behind the long ones."""
    scene.fill(25)
    scene.send("logged_job", "heavy", 0, 0)
    return scene.finish(25)


def measure_stop(scene: Scene, signum: int) -> str:
    """End the worker in the middle of the jobs, and start another."""
    worker = scene.fill(25)
    time.sleep(2.1)
    began = time.monotonic()
    worker.send_signal(signum)
    worker.wait()
    stopped = time.monotonic() - began
    scene.start_worker()
    return f"stopped after {stopped:.2f} s; {scene.finish(25)}"


def measure_loop(scene: Scene, count: int = 1_000_000) -> str:
    """Time a job that does nothing but call ``checkpoint()``."""
    scene.start_worker()
    scene.send("tight_loop", "heavy", count)
    wait_until(lambda: scene.client.exists(TIMES_KEY), "the loop has ended", 300, 0.5)
    seconds, calls = map(float, scene.client.lrange(TIMES_KEY, 0, -1))
    return (
        f"{seconds / count * 1e6:.1f} µs for each of {count:,} checkpoints, {calls:.0f} round trips"
    )


def main() -> None:
    """Print a line for each measurement."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=60, help="the run time of a long job")
    parser.add_argument("--pool", choices=speed.POOLS, default="prefork")
    args = parser.parse_args()
    measurements = {
        "Another tenant": lambda scene: measure_waits(scene, args.seconds),
        "No other tenant": measure_alone,
        "SIGTERM": lambda scene: measure_stop(scene, signal.SIGTERM),
        "SIGKILL": lambda scene: measure_stop(scene, signal.SIGKILL),
        "A tight loop": measure_loop,
    }
    for title, measure in measurements.items():
        with open_scene(args.pool) as scene:
            print(f"{title:16} {measure(scene)}", flush=True)


if __name__ == "__main__":
    main()
