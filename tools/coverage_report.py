"""Measure the branch coverage of the tests, including every process that they start. Run by ``tox -e coverage``.

``measure`` runs pytest with the remaining arguments. ``report`` prints the result, and fails below the bar in
``pyproject.toml`` or if a function has never run.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import coverage


def save_on_signal() -> None:
    """Make this process save its data on SIGWINCH, and confirm that. Tests end workers with SIGKILL."""

    def save(*_: object) -> None:
        if current := coverage.Coverage.current():
            current.save()
        Path(os.environ["COVERAGE_CONFIRMATIONS"], str(os.getpid())).touch()

    signal.signal(signal.SIGWINCH, save)


def measure(arguments: list[str]) -> int:
    """Run pytest, and return its exit code."""
    hook = Path(sysconfig.get_path("purelib"), "save_coverage.pth")
    hook.write_text(f"import runpy; runpy.run_path({__file__!r})['save_on_signal']()\n")
    env = {
        **os.environ,
        "COVERAGE_PROCESS_START": os.environ["COVERAGE_RCFILE"],
        "COVERAGE_CONFIRMATIONS": str(Path(os.environ["COVERAGE_FILE"]).parent),
    }
    try:
        return subprocess.run(
            [sys.executable, "-m", "pytest", *arguments], env=env, check=False
        ).returncode
    finally:
        hook.unlink()


def report() -> int:
    """Print the coverage and the functions that have never run, and return an exit code."""
    data = coverage.Coverage(data_suffix=False)
    data.combine(keep=True)
    data.save()
    percent, path = data.report(), Path(os.environ["COVERAGE_FILE"]).with_name("report.json")
    data.json_report(outfile=str(path))
    result = json.loads(path.read_text())
    never_run = [
        f"{file}: {name}"
        for file, details in result["files"].items()
        for name, function in details["functions"].items()
        if function["missing_lines"] and not function["executed_lines"]
    ]
    totals = result["totals"]
    branches = 100 * totals["covered_branches"] / totals["num_branches"]
    print(f"Lines and branches: {percent:.1f} %. Branches alone: {branches:.1f} %")
    print("Functions that have never run:", *never_run or ["none"], sep="\n  ")
    return int(min(percent, branches) < data.config.fail_under or bool(never_run))


if __name__ == "__main__":
    sys.exit(measure(sys.argv[2:]) if sys.argv[1] == "measure" else report())
