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

APT, CONDA = "apt-get install", "conda install -c conda-forge"
#: What some tests need beside: programs, and the command that installs them.
NEEDS = {
    "tests/web": ("chromedriver", f"{APT} chromium chromium-driver"),
    "tests/docs/test_site.py": ("chromedriver", f"{APT} chromium chromium-driver"),
    "tests/deploy/test_compose.py": ("docker-compose", f"{CONDA} docker-compose"),
    "tests/deploy/test_image.py": ("tini", f"{APT} tini"),
    "tests/deploy/test_kubernetes.py": (
        "kubectl kube-apiserver kube-controller-manager etcd openssl",
        f"{CONDA} kubernetes-client kubernetes-server etcd openssl",
    ),
    "tests/deploy/test_monitoring.py": ("prometheus promtool", f"{APT} prometheus"),
    "tests/deploy/test_systemd.py": ("systemd-analyze", f"{APT} systemd"),
}


def run(*command: str) -> int:
    """Run pytest, and return its exit code."""
    code = subprocess.run(command, cwd=ROOT, check=False).returncode
    if code == 1 and "CI" in os.environ:
        # Machines that run many things at once fail tests, too. Whoever reads the log sees both runs.
        print("\n=== Once more, alone: what has failed", flush=True)
        code = subprocess.run([*command, "-n0", "--last-failed"], cwd=ROOT, check=False).returncode
    return code


def names_tests(arguments: list[str]) -> bool:
    """Whether the arguments for pytest have a file or a folder."""
    return any((ROOT / argument.partition("::")[0]).exists() for argument in arguments)


def main() -> int:
    """Run what the command line says, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--fast", action="store_true", help="leave out what takes long")
    options, arguments = parser.parse_known_args()
    if options.fast:
        arguments += ["-m", "not slow"]
    if not names_tests(arguments):
        arguments += ["-n", str(os.cpu_count()), "--dist", "loadfile"]
        for tests, (programs, install) in NEEDS.items():
            if not all(map(shutil.which, programs.split())):
                print(f"=== Left out: {tests}. `{install}` installs what it needs")
                arguments += ["--ignore", tests]
    return run(sys.executable, "-m", "pytest", *arguments)


if __name__ == "__main__":
    environment.enter(environment.TOOLS)
    sys.exit(main())
