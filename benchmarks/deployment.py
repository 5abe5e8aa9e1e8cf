"""Run a day of the reference deployment on stock Celery and here, and compare the delays of its tenants.

It takes under three minutes. example_project/saas.py and load.py define the deployment. A job's delay is the time from
its request until its end, less its own work, so it includes the waits after yields and retries. The script fails if a
job or a page of an export is missing.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from statistics import quantiles

from processes import TIMEOUT, run_redis

from benchmarks.tables import PAGE, format_table, write_sections

#: The pool and the color of each contender.
CONTENDERS = {
    "stock Celery": ("prefork", "#80868b"),
    "celery-strategies": ("strategies", "#2f6fde"),
}
TITLES = {"light": "197 light tenants", "heavy": "3 heavy tenants", "nightly": "Nightly fan-out"}

#: Seconds, for each key of ``TITLES``.
Delays = dict[str, list[float]]


def measure(pool: str) -> Delays:
    """Run a day on a new Redis server. This needs a new process, because the app is configured when it is imported."""
    with tempfile.TemporaryDirectory() as folder, run_redis(Path(folder)) as url:
        os.environ["REDIS_URL"] = url
        if pool != "strategies":
            os.environ["STOCK_CELERY"] = "1"
        from load import Fleet, build_day
        from saas import ENDED, redis

        requests = build_day()
        expected = {name for request in requests for name in (*request.jobs, *request.pages)}
        with Fleet(pool) as fleet:
            fleet.deploy()
            times = fleet.run_day(requests)
            while missing := expected - (ended := redis.hgetall(ENDED)).keys():
                if time.time() > times[-1] + TIMEOUT:
                    sys.exit(
                        f"With -P {pool}, {len(missing)} jobs or pages are missing, such as {min(missing)}"
                    )
                time.sleep(0.5)
    delays: Delays = {kind: [] for kind in TITLES}
    for request, published_at in zip(requests, times, strict=True):
        for name, seconds in request.jobs.items():
            delays[request.kind].append(float(ended[name]) - published_at - seconds)
    return delays


def summarize(delays: list[float]) -> str:
    """Format the median and the 95th percentile."""
    percentiles = quantiles(delays, n=100)
    return f"median {percentiles[49]:.2f} s, p95 {percentiles[94]:.2f} s"


def draw(results: Mapping[str, Delays], path: Path) -> None:
    """Save a plot with the distribution of each kind of delay."""
    from matplotlib import rcParams  # Slow to import, and only needed here.
    from matplotlib.figure import Figure
    from matplotlib.ticker import PercentFormatter

    rcParams["svg.fonttype"] = "none"
    figure = Figure(figsize=(10, 4), layout="constrained")
    panels = figure.subplots(ncols=len(TITLES), sharey=True)
    for panel, (kind, title) in zip(panels, TITLES.items(), strict=True):
        for name, delays in results.items():
            label = f"{name}\n{summarize(delays[kind])}"
            panel.ecdf(delays[kind], color=CONTENDERS[name][1], linewidth=2, label=label)
        panel.set(title=title, xlabel="total delay, in seconds", ylim=(0, 1.02))
        panel.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2), frameon=False)
        panel.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("jobs with at most this delay")
    panels[0].yaxis.set_major_formatter(PercentFormatter(1))
    figure.savefig(path, dpi=120)


def run(args: argparse.Namespace) -> None:
    """Measure both contenders, and print the results."""
    results = {}
    for name, (pool, _) in CONTENDERS.items():
        with ProcessPoolExecutor(1, get_context("spawn")) as executor:
            results[name] = executor.submit(measure, pool).result()
        print(f"{name}: all {sum(map(len, results[name].values())):,} jobs have run")
        for kind, delays in results[name].items():
            print(
                f"  {TITLES[kind]:18} {summarize(delays)}, longest {max(delays):.2f} s", flush=True
            )
    if args.write:
        rows = [
            (
                title,
                *(
                    f"{summarize(each[kind])}, longest {max(each[kind]):.0f} s"
                    for each in results.values()
                ),
            )
            for kind, title in TITLES.items()
        ]
        write_sections({"deployment": format_table(("Total delay", *results), rows)})
    for path in filter(None, [args.plot, args.write and PAGE.parent / "pictures/deployment.svg"]):
        draw(results, path)
        print(f"Wrote {path}")
