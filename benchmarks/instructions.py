"""Count the instructions that Redis executes for a job, with Valgrind's Callgrind.

backlog     four slots empty a backlog of ten tenants
near-empty  each job is published, and then fetched from an otherwise empty queue

Each is counted with Redis Functions and with scripts alone. A count varies by only about 1 %, even on a busy machine.
So this shows smaller changes in the Lua than `cost` does. No worker runs: see instructions_jobs.py.
It takes a few minutes.
"""

from __future__ import annotations

import argparse
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

import redis

from benchmarks.cost import SYSTEMS, export_package
from benchmarks.tables import format_table
from benchmarks.workers import ROOT
from celery_strategies.testing.server import ServerProcess
from tests.support.redis_server import PROGRAM, free_port

NAMES = ("backlog", "near-empty")
COUNTED_SYSTEMS = ("plain", "fair", "recommended")
#: The jobs of two runs. Their difference leaves out what starting the server and loading the scripts cost.
FEW_JOBS, MANY_JOBS = 100, 600


def count_run(source: Path, *arguments: object) -> int:
    """Return the instructions of a server for one run of ``instructions_jobs.py``, with the package in *source*."""
    port = free_port()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = [
            "valgrind",
            "--tool=callgrind",
            f"--callgrind-out-file={folder / 'counts'}",
            PROGRAM,
        ]
        command += [
            "--port",
            str(port),
            "--bind",
            "127.0.0.1",
            "--dir",
            name,
            "--save",
            "",
            "--hz",
            "1",
        ]
        with closing(
            ServerProcess(folder, command, ("127.0.0.1", port), redis.Redis(port=port))
        ) as server:
            program = Path(__file__).with_name("instructions_jobs.py")
            subprocess.run(
                [sys.executable, program, f"redis://127.0.0.1:{port}", *map(str, arguments)],
                env={**os.environ, "PYTHONPATH": str(source)},
                check=True,
            )
            server.stop()
        return int(re.search(r"(?m)^summary: (\d+)", (folder / "counts").read_text())[1])


def count_job(source: Path, *case: str) -> float:
    """Return the instructions for one job."""
    few, many = (count_run(source, *case, jobs) for jobs in (FEW_JOBS, MANY_JOBS))
    return (many - few) / (MANY_JOBS - FEW_JOBS)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--against", metavar="COMMIT", help="also count its package")


def run(args: argparse.Namespace) -> None:
    """Count each case, and print the results."""
    if not shutil.which("valgrind"):
        sys.exit("This benchmark needs Valgrind.")
    header = ["", "system", "runs as", "instructions a job"]
    header += [f"at {args.against}", "ratio"] if args.against else []
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        other = args.against and export_package(args.against, Path(folder))
        cases = itertools.product(args.names or NAMES, COUNTED_SYSTEMS, ("functions", "scripts"))
        for name, system, kind in cases:
            count = count_job(ROOT, name, system, kind)
            rows.append([name, SYSTEMS[system], kind, f"{count:,.0f}"])
            if other:
                before = count_job(other, name, system, kind)
                rows[-1] += [f"{before:,.0f}", f"{count / before:.3f}"]
    print(format_table(header, rows))
