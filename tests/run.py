"""Install what the tests need into .venv, then run pytest. Other arguments are passed on to pytest.

By default, this runs the core tests, which tests/core.txt lists. With a path, all tests under it run.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parent.parent)

from tools import environment  # noqa: E402

HOW_TO_RUN_MORE = """
These were the core tests, which tests/core.txt lists. To run more:
  python3 tests/run.py --quick       all tests that start no program but Redis (5 minutes on two cores)
  python3 tests/run.py tests/broker  all tests under a path
  python3 tests/run.py --full        all tests (an hour; CONTRIBUTING.md says what they need)"""


def main() -> int:
    """Run pytest, and return its exit status."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--quick", action="store_true", help="run all tests that are not marked slow")
    tier.add_argument("--gate", action="store_true", help="run the slow tests in tests/gate.txt")
    tier.add_argument("--full", action="store_true", help="run all tests")
    options, arguments = parser.parse_known_args()
    environment.activate(group="test")
    os.chdir(environment.ROOT)

    has_paths = any(map(is_test_path, arguments))
    is_core = not (options.quick or options.gate or options.full or has_paths)
    # Slow tests spend much of their time waiting, for leases and timeouts.
    cpus = os.cpu_count() or 1
    processes = min(3 * cpus if options.gate or options.full else 2 * cpus, 16)
    defaults = [] if has_paths else ["-n", str(processes)]
    if is_core:
        defaults += read_list("tests/core.txt")
    elif options.gate:
        defaults += read_list("tests/gate.txt")
    elif options.quick:
        defaults += ["-m", "not slow"]
        os.environ.setdefault("MODEL_SEEDS", "0:6")

    import pytest  # It is installed only now.

    status = pytest.main([*defaults, *arguments])
    if is_core:
        print(HOW_TO_RUN_MORE)
    return status


def is_test_path(argument: str) -> bool:
    """Return whether an argument selects tests. An option's value may be a path too, as in ``--junitxml out.xml``."""
    path = Path(argument.partition("::")[0]).resolve()
    return path.exists() and path.is_relative_to(environment.ROOT / "tests")


def read_list(path: str) -> list[str]:
    """Return the files and node ids that a text file lists, without its comments."""
    lines = Path(path).read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


if __name__ == "__main__":
    sys.exit(main())
