"""Three customers share one queue, and one of them has far more jobs than the others. Who is served when?

The same jobs run on a stock worker of Celery, then on one with ``-P strategies``.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO

import environment

# Not "prefork", Celery's default: such a worker may take 30 s to end.
WORKERS = {"stock Celery": "solo", "celery-strategies": "strategies"}
JOBS = ["Acme"] * 12 + ["Bolt"] * 3 + ["Coil"] * 3


@contextmanager
def running(*command: str) -> Iterator[IO[str]]:
    """Run a program during a ``with`` block, which gets what the program prints."""
    here = Path(__file__).parent
    with subprocess.Popen(command, cwd=here, stdout=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        try:
            yield program.stdout
        finally:
            program.terminate()


def main() -> None:
    """Queue the jobs for each worker, and print in which order they start."""
    from proj import redis, report

    print(
        "Acme queues 12 jobs, then Bolt and Coil queue 3 each. One worker runs one job at a time.\n"
    )
    for name, pool in WORKERS.items():
        for customer in JOBS:
            report.delay(customer)
        # Without Celery's warning for people who are root.
        celery = (sys.executable, "-W", "ignore", "-m", "celery", "-A", "proj")
        with running(*celery, "worker", "-P", pool, "-c", "1"):
            served = [redis.blpop("served", timeout=30)[1] for _ in JOBS]
        print(f"{name:<18}", *(customer[0] for customer in served), flush=True)
    print(
        "\nA = Acme, B = Bolt, C = Coil, in the order in which their jobs start."
        "\nWith stock Celery everybody waits for Acme. With celery-strategies customers take turns,"
        "\nand Acme still gets every turn that nobody else needs."
    )


if __name__ == "__main__":
    environment.enter()
    with TemporaryDirectory() as folder:
        os.environ["EXAMPLE_REDIS"] = f"{folder}/redis"
        options = ("--port", "0", "--unixsocket", f"{folder}/redis", "--save", "", "--dir", folder)
        with running("redis-server", *options) as log:
            next(line for line in log if "eady to accept connections" in line)
            main()
