"""Run the last release, taken from the repository's history, beside today's code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.support.worker import PYTHONPATH, ROOT, project_environment

#: The commit of release 0.2.0.
RELEASE = "6b03536a"
PROJECT = "tests.system.layouts.release_project"


def extract_release(folder: Path, *paths: str) -> Path:
    """Write the release's files into a folder, or only those under *paths*, and return the folder."""
    archive = subprocess.run(
        ["git", "archive", RELEASE, *paths], cwd=ROOT, capture_output=True, check=False
    )
    assert archive.stdout, f"this needs a clone with commit {RELEASE}: {archive.stderr.decode()}"
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    return folder


def get_environment(package_folder: Path) -> dict[str, str]:
    """Return the variables with which a process gets the package from a folder, and the tests' helpers from here."""
    return {
        "PYTHONPATH": os.pathsep.join((str(package_folder), PYTHONPATH)),
        # The tests could not read the shared memory of another release.
        "TEST_TABLE_FILE": os.devnull,
    }


class Process:
    """A producer and operator of one build, which evaluates expressions in the namespace of ``PROJECT``."""

    def __init__(self, package_folder: Path, url: str, settings: Mapping[str, Any]) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", PROJECT],
            cwd=package_folder,
            env={**project_environment(url, settings), **get_environment(package_folder)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert Path(self("celery_strategies.__file__")).is_relative_to(package_folder)

    def __call__(self, expression: str) -> Any:
        """Return the value of an expression, after a passage through JSON."""
        print(json.dumps(expression), file=self._process.stdin, flush=True)
        assert self._process.stdout
        value, error = json.loads(self._process.stdout.readline())
        assert not error, error
        return value

    def close(self) -> None:
        with self._process:
            self._process.kill()
