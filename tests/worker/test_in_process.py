"""A worker embedded in a thread with ``celery.contrib.testing``."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.worker import project_environment

#: Runs in a subprocess, because a worker changes signal handlers, logging and the environment.
PROGRAM = """
import sys
from celery.contrib.testing.worker import start_worker
from tests.support.project import app

app.conf.task_default_queue = "celery"
with start_worker(app, pool="strategies", perform_ping_check=False) as worker:
    for number in range(20):
        worker.reload()
        assert app.tasks["add"].delay(number, 1).get(timeout=10) == number + 1
print("all answered")
"""


# Not "prefork": a child would inherit the locks that other threads hold, as with stock Celery.
@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_jobs_run_while_a_test_reloads_its_worker(redis, tmp_path, pool):
    settings = {"broker_url": redis.url, "result_backend": redis.url, "strategies_pool": pool}
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        env=project_environment(redis.url, settings),
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.stdout == "all answered\n", result.stderr
