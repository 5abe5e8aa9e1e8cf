"""Install what the tests need into .venv, then run pytest. Other arguments are passed on to pytest.

There are three tiers: quick, which is the default, gate and full. With a path, all tests under it run.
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
    tier = parser.add_mutually_exclusive_group()
    tier.add_argument("--gate", action="store_true", help="run the slow tests in tests/gate.txt")
    tier.add_argument("--full", action="store_true", help="run all tests")
    options, arguments = parser.parse_known_args()
    environment.activate(group="test")
    os.chdir(environment.ROOT)

    # An option's value may be a path too, as in `--junitxml report.xml`.
    paths = [Path(argument.partition("::")[0]).resolve() for argument in arguments]
    has_paths = any(
        path.exists() and path.is_relative_to(environment.ROOT / "tests") for path in paths
    )
    # Slow tests spend much of their time waiting, for leases and timeouts.
    cpus = os.cpu_count() or 1
    processes = min(3 * cpus if options.gate or options.full else 2 * cpus, 16)
    defaults = [] if has_paths else ["-n", str(processes)]
    if options.gate:
        lines = Path("tests/gate.txt").read_text().splitlines()
        defaults += [line for line in lines if line and not line.startswith("#")]
    elif not (options.full or has_paths):
        defaults += ["-m", "not slow"]
        os.environ.setdefault("MODEL_SEEDS", "0:6")
    os.execv(sys.executable, [sys.executable, "-m", "pytest", *defaults, *arguments])


if __name__ == "__main__":
    main()
