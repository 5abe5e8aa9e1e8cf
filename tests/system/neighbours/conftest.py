"""Run the programs of other projects beside a worker."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import pytest


@pytest.fixture
def start_program(tmp_path: Path) -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Start a Python module in the test's directory: ``start_program("celery", "beat", env=env)``."""
    programs = []

    def start(*command: str, env: Mapping[str, str]) -> subprocess.Popen[bytes]:
        log_file = tmp_path / f"program-{len(programs)}.log"
        with log_file.open("w") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *command],
                cwd=tmp_path,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        programs.append((process, log_file))
        return process

    yield start
    for process, log_file in programs:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(f"--- {process.args}\n{log_file.read_text()}")  # Shown only if the test fails.
