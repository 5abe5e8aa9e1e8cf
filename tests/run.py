"""Run the tests: all, or those that the arguments name. Other arguments go to pytest.

``tests/versions.py`` runs some of them with other versions of Python, Celery and Redis.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path[0] = str(ROOT / "example_project")

import environment  # noqa: E402

#: What some tests need beside: a program, and Debian's packages.
NEEDS = {
    "tests/web": ("chromedriver", "chromium chromium-driver"),
    "tests/deploy": ("promtool", "prometheus systemd"),
}


def run(*command: str) -> int:
    """Run pytest, and return its exit code."""
    code = subprocess.run(command, cwd=ROOT, check=False).returncode
    if code == 1 and "CI" in os.environ:
        # Machines that run many things at once fail tests, too. Whoever reads the log sees both runs.
        print("\n=== Once more, alone: what has failed", flush=True)
        code = subprocess.run([*command, "-n0", "--last-failed"], cwd=ROOT, check=False).returncode
    return code


def main() -> int:
    """Run what the command line says, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--fast", action="store_true", help="leave out what takes long")
    options, arguments = parser.parse_known_args()
    if options.fast:
        arguments += ["-m", "not slow"]
    if not any((ROOT / argument.partition("::")[0]).exists() for argument in arguments):
        arguments += ["-n", str(os.cpu_count()), "--dist", "loadfile"]
        for folder, (program, packages) in NEEDS.items():
            if not shutil.which(program):
                print(f"=== Without {folder}: `apt-get install {packages}` has what they need")
                arguments += ["--ignore", folder]
    return run(sys.executable, "-m", "pytest", *arguments)


if __name__ == "__main__":
    environment.enter()
    sys.exit(main())
