"""Resumable tasks with Django's ORM. A process can configure Django only once, so they run in another."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.worker import PYTHONPATH


@pytest.mark.slow
def test_loops_resume_over_querysets_and_respect_transactions(tmp_path):
    shutil.copy(Path(__file__).with_name("django_loops.py"), tmp_path / "test_loops.py")
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:celery", "-p", "no:docker_tools"]
    # Jobs run in a context of their own, in which pytest.warns() sees nothing on free-threaded Python.
    env = {**os.environ, "PYTHONPATH": PYTHONPATH, "PYTHON_CONTEXT_AWARE_WARNINGS": "0"}
    subprocess.run(command, cwd=tmp_path, env=env, check=True)
