"""Count what workers cost while few jobs or none start, beside stock workers.

one-queue      a worker of 4 slots
five-queues    a worker of 16 slots, with five queues
long-jobs      the same, while each slot runs a job that does not end
quiet-fleet    three workers of 4 slots, with five queues, get one job a second

Every slot has run a job. Commands include those inside scripts. Wakeups are the voluntary context switches of all
threads of the worker's processes. These are counts, so the machine need not be quiet.
The default of five minutes includes a worker's rarest maintenance.
"""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from benchmarks.cost import SYSTEMS
from benchmarks.fleet import AFTERMATH_SECONDS, Fleet, Scenario, measure_idle_rates
from benchmarks.tables import format_table, write_sections
from benchmarks.workers import ROOT

COMPARED = ("celery", "recommended")
SCENARIOS = {
    "one-queue": Scenario(1, 4, COMPARED, jobs=0),
    "five-queues": Scenario(1, 16, COMPARED, jobs=0, queues=5),
    "long-jobs": Scenario(1, 16, COMPARED, jobs=0, queues=5),
    "quiet-fleet": Scenario(3, 4, COMPARED, jobs=0, rate=1, queues=5),
}
NAMES = tuple(SCENARIOS)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--pool", choices=("prefork", "threads"), default="prefork")
    parser.add_argument("--seconds", type=float, default=300)


def run(args: argparse.Namespace) -> None:
    """Watch all workers at the same time, and print their rates."""
    with ExitStack() as stack:
        fleets = {}
        for name in args.names or NAMES:
            scenario = SCENARIOS[name]._replace(pool=args.pool)
            for system in COMPARED:
                queues = "one queue" if scenario.queues == 1 else f"{scenario.queues} queues"
                label = f"{SYSTEMS[system]}, {scenario.slots} slots, {queues}"
                fleet = Fleet(stack, system, scenario, ROOT)
                fleet.warm_up()
                if name == "long-jobs":
                    label += ", long jobs"
                    stack.enter_context(fleet.run_long_jobs())
                elif name == "quiet-fleet":
                    label = f"{SYSTEMS[system]}, three workers, {queues}, one job a second"
                fleets[label] = fleet
        executor = stack.enter_context(ThreadPoolExecutor())
        producers = [
            executor.submit(fleet.run_steady_jobs, AFTERMATH_SECONDS + args.seconds)
            for fleet in fleets.values()
            if fleet.scenario.rate
        ]
        rates = measure_idle_rates(fleets, args.seconds)
        for producer in producers:
            producer.result()
    rows = [
        (
            label,
            f"{each['commands']:.1f}",
            f"{each['wire_bytes'] / 1000:.1f}",
            f"{each['wakeups']:.1f}",
        )
        for label, each in rates.items()
    ]
    table = format_table(("", "commands a second", "kB a second", "wakeups a second"), rows)
    print(table)
    if args.write:
        write_sections({"idle": table})
