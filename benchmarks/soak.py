"""Run the reference deployment for an hour, with deploys, restarts of Redis and an operator's commands.

One more worker is never replaced, so that a leak would show. The script fails if a job is missing, or if that worker or
Redis grows by over a tenth from the second third of the run to the last. The machine need not be quiet.

Each kind of key with an expiry is listed with its lifetime. A kind levels off once the run has lasted that long, and
the script fails if it doesn't. Lifetimes of hours and days outlast the run:
tests/contrib/stats/test_leveling.py has those.

As on stock Celery, a restart can fail a chord: see docs/guarantees.md. That is printed, and is accepted only if the
chord's result says so.
"""

from __future__ import annotations

import argparse
import gc
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING
from zipfile import ZipFile

import psutil
from celery import chord
from processes import CELERY, TIMEOUT, run_redis, run_worker
from redis import Redis

if TYPE_CHECKING:
    from load import Fleet

    from tests.support.redis_server import RedisServer

NAMES = ()
#: The second of a day at which the heavy tenants have published their backlogs.
RUSH_HOUR = 12
MAX_GROWTH = 1.1
#: A kind of key may also grow by this many, since a few keys come and go by chance.
SPARE_KEYS = 5
COMMANDS = (
    "status",
    "pause --tenant Coil",
    "jobs list --tenant Coil",
    "resume --tenant Coil",
    "set-limit --tenant Acme --to 2",
    "set-limit --tenant Acme --reset",
    "jobs retry --task saas.send_email --force",
    "jobs cancel --tenant Coil --arguments mistake --force",
)

Figures = dict[str, float]
#: The seconds that each expiring key has left, by its kind.
Lifetimes = dict[str, list[int]]


def operate() -> None:
    """Cause a failed job and an unwanted one, and do what an operator would."""
    import saas

    saas.send_email.delay("Bolt", "invalid", 0, address="nobody")
    saas.send_email.apply_async(("Coil", "mistake", 0), countdown=86_400)
    for line in COMMANDS:
        command = (*CELERY, "-A", "saas", "strategies", *line.split())
        subprocess.run(
            command, cwd=Path(saas.__file__).parent, stdout=subprocess.DEVNULL, check=True
        )


def run_day(fleet: Fleet, event: Callable[[], object], *, is_outage: bool) -> int:
    """Run a day with an event at its rush hour, and return the number of its jobs and pages. Exit if one is missing."""
    import saas
    from load import build_day

    saas.redis.delete(saas.ENDED)
    requests = build_day()
    bodies = [
        request.signature.body for request in requests if isinstance(request.signature, chord)
    ]
    chords = {body.args[1]: body.freeze() for body in bodies}
    earlier = [request for request in requests if request.at < RUSH_HOUR]
    later = [request._replace(at=request.at - RUSH_HOUR) for request in requests[len(earlier) :]]
    fleet.run_day(earlier, deploy=False)
    with ThreadPoolExecutor(1) as executor:
        outcome = executor.submit(event)
        if is_outage:
            outcome.result()
        fleet.run_day(later, deploy=False)
        outcome.result()
    expected = {name for request in requests for name in (*request.jobs, *request.pages)}
    deadline = time.monotonic() + 3 * TIMEOUT
    while missing := expected - set(saas.redis.hkeys(saas.ENDED)):
        for name in missing & chords.keys():
            if is_outage and chords[name].failed():
                print(f"The restart has failed the chord {name}: {chords[name].result!r}")
                expected.remove(name)
        if time.monotonic() > deadline:
            sys.exit(f"{len(missing)} jobs or pages are missing, such as {min(missing)}")
        time.sleep(0.5)
    return len(expected)


def read_sizes(server: RedisServer, worker: psutil.Process) -> Figures:
    """Return the figures that must not keep growing."""
    info = server.client.info()
    with Redis("127.0.0.1", server.port, db=1) as broker:
        keys = set(broker.scan_iter(count=1000))
    processes = [worker, *worker.children(recursive=True)]
    return {
        "Redis, MB": info["used_memory"] / 10**6,
        # Celery's results last ten minutes, so their number follows the speed of the machine.
        "keys, apart from results": sum(not key.startswith(b"celery-task") for key in keys),
        "keys without an expiry": info["db1"]["keys"] - info["db1"]["expires"],
        "connections": info["connected_clients"],
        "worker, MB": sum(process.memory_info().rss for process in processes) / 10**6,
        "worker's open files": sum(process.num_fds() for process in processes),
    }


def measure(minutes: float, wheel: Path | None) -> tuple[list[Figures], list[Lifetimes]]:
    """Return the sizes, and the lifetimes of the expiring keys, after each day.

    This needs a new process, because the app is configured when it is imported.
    """
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if wheel:
            stack.enter_context(ZipFile(wheel)).extractall(folder / "wheel")
            sys.path.insert(0, str(folder / "wheel"))
            os.environ["PYTHONPATH"] = sys.path[0]
        from tests.support.expiries import read_lifetimes
        from tests.support.redis_server import RedisServer  # This imports the package.

        server = stack.enter_context(closing(RedisServer(folder, keep=True)))
        os.environ.update(REDIS_URL=server.url, DATA_URL=stack.enter_context(run_redis(folder)))
        # The results of chords unsubscribe then, for which they need Redis.
        stack.callback(gc.collect)
        import saas
        from load import Fleet

        print(f"Running {sys.modules['celery_strategies'].__file__}")
        oldest = stack.enter_context(
            run_worker(",".join(saas.QUEUES), app="saas", name="oldest", slots=2)
        )
        fleet = stack.enter_context(Fleet())
        fleet.deploy()
        events = {"deploy": fleet.deploy, "operator": operate, "restart": server.restart}
        calendar = itertools.cycle([*events, *["no event"] * 4])
        sizes: list[Figures] = []
        lifetimes: list[Lifetimes] = []
        deadline = time.monotonic() + 60 * minutes
        while time.monotonic() < deadline or len(sizes) < len(events):
            name = next(calendar)
            # As on stock Celery, publishing would raise while Redis is down.
            jobs = run_day(fleet, events.get(name, lambda: None), is_outage=name == "restart")
            sizes.append(read_sizes(server, psutil.Process(oldest.process.pid)))
            with Redis("127.0.0.1", server.port, db=1, decode_responses=True) as broker:
                lifetimes.append(read_lifetimes(broker))
            figures = "; ".join(f"{label} {size:g}" for label, size in sizes[-1].items())
            print(
                f"Day {len(sizes)}, {name}: all {jobs:,} jobs and pages have run; {figures}",
                flush=True,
            )
        return sizes, lifetimes


def summarize(sizes: Sequence[Figures]) -> dict[str, list[float]]:
    """Return the median of each figure in each third of the run."""
    thirds = [sizes[len(sizes) * part // 3 : len(sizes) * (part + 1) // 3] for part in range(3)]
    return {label: [median(day[label] for day in days) for days in thirds] for label in sizes[0]}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument(
        "--minutes", type=float, default=60, help="results and statistics pile up for the first ten"
    )
    parser.add_argument("--wheel", type=Path, help="run this wheel instead of the source tree")


def run(args: argparse.Namespace) -> None:
    """Run the days, and print how the sizes have changed."""
    # This imports the package, which the process that measures must not do before it has the wheel.
    from benchmarks.tables import format_table

    if args.write:
        sys.exit("This benchmark has no table in the documentation")
    with ProcessPoolExecutor(1, get_context("spawn")) as executor:
        days, lifetimes = executor.submit(measure, args.minutes, args.wheel).result()
    thirds = ("first third", "second third", "last third")
    medians = summarize(days)
    rows = [(label, *(f"{size:,.1f}" for size in sizes)) for label, sizes in medians.items()]
    print(format_table(("median", *thirds), rows), end="\n\n")
    growing = [label for label, (_, middle, last) in medians.items() if last > MAX_GROWTH * middle]

    kinds = sorted({kind for day in lifetimes for kind in day})
    counts = summarize([{kind: len(day.get(kind, ())) for kind in kinds} for day in lifetimes])
    rows = []
    for kind, (first, middle, last) in counts.items():
        minutes = max(seconds for day in lifetimes for seconds in day.get(kind, ())) / 60
        rows.append((kind, f"{minutes:,.0f}", f"{first:g}", f"{middle:g}", f"{last:g}"))
        if minutes <= args.minutes / 3 and last > MAX_GROWTH * middle + SPARE_KEYS:
            growing.append(kind)
    print(format_table(("keys with an expiry", "lifetime, minutes", *thirds), rows))
    if growing:
        sys.exit(f"This keeps growing: {', '.join(growing)}")
