"""Install what the tests need into .venv, then run pytest. Other arguments are passed on to pytest.

Without a path, all tests except those marked slow or system run in parallel.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

sys.path[0] = str(Path(__file__).resolve().parent.parent)

from tools import environment  # noqa: E402


def main() -> None:
    """Replace this process with pytest."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    subset = parser.add_mutually_exclusive_group()
    subset.add_argument("--fast", action="store_true", help="also skip the e2e and medium tests")
    subset.add_argument("--all", action="store_true", help="include the slow and system tests")
    subset.add_argument(
        "--slow",
        action="store_true",
        help="run only the slow and system tests that are not exhaustive",
    )
    options, arguments = parser.parse_known_args()
    environment.activate("test")
    os.chdir(environment.ROOT)

    # An option's value may be a path too, as in `--junitxml report.xml`.
    paths = [Path(argument.partition("::")[0]).resolve() for argument in arguments]
    has_paths = any(
        path.exists() and path.is_relative_to(environment.ROOT / "tests") for path in paths
    )
    # The slow tests often wait, for leases and timeouts. More processes than these only add to the load.
    processes = min((3 if options.slow or options.all else 2) * len(os.sched_getaffinity(0)), 16)
    defaults = [] if has_paths else ["-n", str(processes)]
    if options.fast:
        defaults += ["-m", "not (slow or system or e2e or medium)"]
    elif options.slow:
        defaults += ["-m", "(slow or system) and not exhaustive"]
    elif not (options.all or has_paths):
        defaults += ["-m", "not (slow or system)"]
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *defaults, *arguments])


if __name__ == "__main__":
    main()
