"""A worker embedded in a thread with ``celery.contrib.testing``."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.worker import project_environment

pytestmark = pytest.mark.slow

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


NEW_TASK_PROGRAM = """
from celery.contrib.testing.worker import start_worker
from tests.support.project import app

with start_worker(app, pool="strategies", perform_ping_check=False) as worker:
    @app.task(ignore_result=False)
    def multiply(x, y):
        return x * y

    worker.reload()
    print(multiply.delay(4, 4).get(timeout=10))
"""
STOCK_AFTER_OURS_PROGRAM = """
from celery.contrib.testing.worker import start_worker
from tests.support.project import app

def describe():
    steps = {name: set(steps) for name, steps in app.steps.items() if steps}
    return dict(app.conf.broker_transport_options), steps, app.send_task, app.amqp.Consumer

before = describe()
for pool in ("solo", "strategies", "solo"):
    with start_worker(app, pool=pool, perform_ping_check=False):
        print(app.tasks["add"].delay(1, 1).get(timeout=10))
    assert describe() == before
"""


def run(program, redis, folder, pool):
    """Run a program with the test project, and return its output."""
    settings = {"broker_url": redis.url, "result_backend": redis.url, "strategies_pool": pool}
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=project_environment(redis.url, settings),
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


# Not "prefork": a child would inherit the locks that other threads hold, as with stock Celery.
@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_jobs_run_while_a_test_reloads_its_worker(redis, tmp_path, pool):
    assert run(PROGRAM, redis, tmp_path, pool) == "all answered\n"


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_a_reload_registers_a_task_that_the_test_has_defined(redis, tmp_path, pool):
    assert run(NEW_TASK_PROGRAM, redis, tmp_path, pool) == "16\n"


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_a_worker_leaves_its_app_and_redis_as_it_found_them(redis, tmp_path, pool):
    assert run(STOCK_AFTER_OURS_PROGRAM, redis, tmp_path, pool) == "2\n2\n2\n"
    assert not redis.client.keys("strategies:worker*")
