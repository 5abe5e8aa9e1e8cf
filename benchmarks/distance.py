"""Measure workers whose Redis is a round trip of 1 or 5 ms away, beside stock Celery.

empty-jobs    a worker of 4 slots empties a backlog of jobs that do nothing
short-jobs    the same with jobs that sleep for 50 ms
idle-worker   the worker gets 20 jobs a second, at random times

A proxy on this machine delays the traffic of the worker and the producer. It takes about three minutes.
"""

from __future__ import annotations

import argparse

from benchmarks.cost import FIGURES, SYSTEMS, compare, summarize
from benchmarks.fleet import Scenario
from benchmarks.tables import format_table, write_sections
from benchmarks.workers import ROOT

COMPARED = ("celery", "recommended")
BACKLOG = Scenario(1, 4, COMPARED, jobs=150, rounds=3, queues=5)
#: The title, the scenario, and the figure that it is about.
CASES = {
    "empty-jobs": ("backlog of empty jobs", BACKLOG, "jobs_per_second"),
    "short-jobs": ("backlog of 50 ms jobs", BACKLOG._replace(job_ms=50), "jobs_per_second"),
    "idle-worker": ("idle worker", BACKLOG._replace(jobs=40, rate=20), "p50_ms"),
}
NAMES = tuple(CASES)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--delays-ms", type=float, nargs="+", default=[1, 5])


def run(args: argparse.Namespace) -> None:
    """Measure each case at each distance, and print the results."""
    rows = []
    for name in args.names or NAMES:
        title, scenario, figure = CASES[name]
        label, decimals = FIGURES[figure]
        for delay in args.delays_ms:
            distant = scenario._replace(delay_ms=delay)
            samples = compare(distant, dict.fromkeys(COMPARED, ROOT), idle_seconds=0)
            values = (f"{summarize(samples, each, figure):,.{decimals}f}" for each in COMPARED)
            ratio = summarize(samples, "recommended", figure, "celery")
            rows.append((f"{title}: {label}", f"{delay:g} ms", *values, f"{ratio:.2f}"))
    table = format_table(("", "round trip", *map(SYSTEMS.get, COMPARED), "ratio"), rows)
    print(table)
    if args.write:
        write_sections({"distance": table})
