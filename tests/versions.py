"""Run the tests that depend on versions with each Python, each Celery, and old and new servers of Redis and Valkey.

Pythons and servers come from conda-forge, so this needs micromamba, mamba or conda. Other arguments go to pytest, and
may name other tests: ``python3 tests/versions.py --python 3.14 tests/faults``.
"""

from __future__ import annotations

import argparse
import os
import sys

from run import environment, names_tests, run

#: Python, Celery and server. Each Celery meets each Python and each server. The "t" is for a free-threaded Python.
MATRIX = [
    ("3.10", "5.6", "redis-server=6.2"),
    ("3.11", "5.6", "valkey-server=9"),
    ("3.12", "5.6", "redis-server=7.0"),
    ("3.13", "5.6", "redis-server=8"),
    ("3.14", "5.6", "redis-server=7.4"),
    ("3.10", "5.7", "redis-server=8"),
    ("3.11", "5.7", "redis-server=7.0"),
    ("3.12", "5.7", "redis-server=7.4"),
    ("3.13", "5.7", "redis-server=6.2"),
    ("3.14", "5.7", "valkey-server=9"),
    ("3.14t", "5.7", "redis-server=8"),
]
#: The first row has the oldest of all that pyproject.toml allows.
OLDEST = ["celery==5.6.0", "kombu==5.7.0", "billiard==4.3.1", "redis==6.4.0", "hiredis==3.2.0"]
#: The scripts in Redis, the ways to reach it, what producers send, and what becomes of a job in every kind of slot.
TESTS = [
    "tests/broker",
    "tests/publishing",
    "tests/worker/test_servers.py",
    "tests/worker/test_jobs.py",
    "tests/pools",
]


def passes(python: str, celery: str, server: str, tests: list[str]) -> bool:
    """Install a row of the matrix, and run tests there."""
    print(f"=== Python {python}, Celery {celery}, {server}", flush=True)
    folder = environment.ROOT / ".venv-versions" / f"{python}-{celery}"
    kind = "python-freethreading" if python.endswith("t") else "python-gil"
    programs = environment.install(folder, f"{kind}={python.removesuffix('t')}", "pip")
    packages = OLDEST if (python, celery, server) == MATRIX[0] else [f"celery=={celery}.*"]
    environment.install_package(folder, "[test]", *packages)
    servers = environment.install(folder.with_name(server.replace("=", "-")), server)
    os.environ["REDIS_SERVER"] = str(servers / server.partition("=")[0])
    # hiredis would turn the GIL on again.
    os.environ["PYTHON_GIL"] = "0" if python.endswith("t") else "1"
    side_by_side = ("-n", str(os.cpu_count()), "--dist", "loadfile")
    return run(str(programs / "python"), "-m", "pytest", "-q", *side_by_side, *tests) == 0


def main() -> int:
    """Run what the command line says, and return 1 if a test has failed."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--python", choices=sorted({row[0] for row in MATRIX}))
    parser.add_argument("--celery", choices=sorted({row[1] for row in MATRIX}))
    only, tests = parser.parse_known_args()
    tests += [] if names_tests(tests) else TESTS
    rows = [row for row in MATRIX if row[:2] == (only.python or row[0], only.celery or row[1])]
    if not rows:
        parser.error("no row of the matrix has this Python and this Celery")
    failed = [row for row in rows if not passes(*row, tests)]
    for python, celery, server in failed:
        print(f"=== Failed: Python {python}, Celery {celery}, {server}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
