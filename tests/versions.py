"""Run the tests that depend on versions with each Python, each Celery, and old and new servers of Redis and Valkey.

Arguments choose some of the Pythons, as in ``3.10 3.14``. Others go to pytest, in place of the tests below. Pythons and
servers come from conda-forge, so this needs micromamba, mamba or conda.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path[0] = str(ROOT / "example_project")

import environment  # noqa: E402

#: What goes with each Python: a server, and what pip installs. The first has the oldest of all that is supported.
VERSIONS = {
    "3.10": ("redis-server=6.2", "celery==5.6.0 kombu==5.6.0 redis==6.4.0 hiredis==3.2.0"),
    "3.11": ("redis-server=7.0", "celery==5.7.*"),
    "3.12": ("redis-server=7.4", "celery==5.6.*"),
    "3.13": ("redis-server=8", "celery==5.7.*"),
    "3.14": ("valkey-server=9", "celery==5.7.*"),
}
#: The scripts in Redis, what becomes of a job in every kind of slot, and how idle slots hear of one.
TESTS = ["tests/core", "tests/worker/test_jobs.py", "tests/faults/test_waking.py"]


def run(python: str, tests: list[str]) -> int:
    """Run tests with a version of Python and what goes with it, and return pytest's exit code."""
    server, packages = VERSIONS[python]
    folder = environment.VENV / "versions" / python
    done = folder / "made-for.txt"
    wanted = f"{server} {packages} {(ROOT / 'pyproject.toml').read_text()}"
    program = folder / "bin" / "python"
    if not done.exists() or done.read_text() != wanted:
        environment.install(folder, f"python={python}", server)
        pip = (program, "-m", "pip", "install", "--quiet")
        environment.run(*pip, "--editable", f"{ROOT}[test]", *packages.split())
        done.write_text(wanted)
    print(f"=== Python {python}, {server}, {packages}", flush=True)
    env = {**os.environ, "REDIS_SERVER": str(folder / "bin" / "redis-server")}
    command = [program, "-m", "pytest", "-n", str(os.cpu_count()), *tests]
    return subprocess.run(command, cwd=ROOT, env=env, check=False).returncode


def main(arguments: list[str]) -> int:
    """Run what the command line says, and return the first exit code that is not 0."""
    if environment.CONDA is None:
        print("=== Not run: other versions come from conda-forge, and there is no micromamba here")
        return 0
    pythons = [argument for argument in arguments if argument in VERSIONS] or list(VERSIONS)
    tests = [argument for argument in arguments if argument not in VERSIONS] or TESTS
    codes = [run(python, tests) for python in pythons]
    return next(filter(None, codes), 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
