"""The sidecar starts in any app, or the worker says why not. A child exits as a stock child does."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from celery_strategies.consumer.sidecar.process import MAX_FAILED_STARTS
from tests.support.waiting import wait_until
from tests.support.worker import PYTHONPATH, ROOT
from tests.system.faults.conftest import get_sidecar_pids

#: Like settings that give the apps of a project short names.
PROJECT_WITH_PATH = """
import pathlib, sys
from tests.support.project import app
import celery_strategies.worker.boot

sys.path.insert(0, str(pathlib.Path("apps").resolve()))
sys.path.append(pathlib.Path("elsewhere"))
"""
#: Breaks the sidecar alone.
SITE_WITHOUT_SIDECAR = "import sys; sys.modules['celery_strategies.consumer.sidecar.main'] = None"
#: Keeps the sidecar loading for ever.
SITE_WITH_SLOW_SIDECAR = (
    "import os, signal; 'STRATEGIES_SIDECAR_PATH' in os.environ and signal.pause()"
)
PROJECT_WITH_THREADS = """
import threading
from tests.support.project import app, write

@app.task(name="report")
def report(seconds, wait_for_shutdown):
    write("started")
    if wait_for_shutdown:
        app.backend.client.blpop("stopping")
    thread = threading.Timer(seconds, write, ["sent"])
    thread.daemon = True
    thread.start()

@app.task(name="hang")
def hang():
    thread = threading.Thread(target=threading.Event().wait)
    thread.start()
    thread.join()
"""
PROJECT_WITH_LONG_WAIT = """
from celery_strategies.worker.pools import process_slot
from tests.support.project import app

process_slot.SHUTDOWN_THREAD_TIMEOUT = 600
"""


@pytest.fixture
def without_sidecar(tmp_path):
    """The environment of a program whose sidecar cannot start."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(SITE_WITHOUT_SIDECAR)
    return {"PYTHONPATH": os.pathsep.join([str(tmp_path / "site"), PYTHONPATH])}


def test_the_sidecar_starts_whatever_the_app_puts_first_on_the_path(
    start_worker, send, log, tmp_path
):
    (tmp_path / "apps").mkdir()
    for name in ("celery", "calendar", "redis", "pickle", "amqp", "select"):
        (tmp_path / "apps" / f"{name}.py").write_text(f"raise RuntimeError('the wrong {name}')")
    (tmp_path / "proj.py").write_text(PROJECT_WITH_PATH)
    worker = start_worker(project="proj")
    send("later", countdown=0.5)
    assert log.wait(1) == ["later"]
    assert "sidecar" not in worker.log()


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent"])
def test_a_countdown_does_not_wait_for_the_sidecar_to_load(start_worker, send, log, tmp_path, pool):
    (tmp_path / "sitecustomize.py").write_text(SITE_WITH_SLOW_SIDECAR)
    env = {"PYTHONPATH": os.pathsep.join([str(tmp_path), PYTHONPATH])}
    start_worker(pool=pool, env=env, wait=False).wait_for_line(" ready.")
    send("later", countdown=2)
    send("now")
    assert log.wait(2) == ["now", "later"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_a_worker_whose_sidecar_cannot_start_finishes_its_job_and_stops(
    start_worker, send, log, without_sidecar, redis, pool
):
    send("job", "jobs", "late", 5)
    worker = start_worker(pool=pool, env=without_sidecar, wait=False)
    worker.wait_for_line("Stopping this worker")
    assert worker.wait() == 1
    [reason] = [line for line in worker.log().splitlines() if "CRITICAL" in line]
    assert "It has exited 3 times, the last time with 1 (ModuleNotFoundError: " in reason
    # On a busy machine, the worker may give up before it starts the job.
    assert (log.read(), redis.client.llen("jobs")) in ((["job", "job done"], 0), ([], 1))


@pytest.mark.slow
def test_a_kombu_program_whose_sidecar_cannot_start_raises(redis, without_sidecar):
    command = [sys.executable, "-m", "tests.consumer.program", redis.url, "{}"]
    env = {**os.environ, **without_sidecar}
    result = subprocess.run(
        command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=90, check=False
    )
    assert "StrategiesError: the sidecar process" in result.stderr.splitlines()[-1]


def test_a_sidecar_that_has_only_met_an_outage_is_restarted_again_and_again(
    start_worker, start_redis, app
):
    server = start_redis()
    server.stop()
    worker = start_worker(broker_url=server.url, pool="threads", wait=False)
    worker.wait_for_line("Cannot fetch jobs")
    for count in range(1, MAX_FAILED_STARTS + 1):
        [sidecar] = wait_until(lambda: get_sidecar_pids(worker))
        os.kill(sidecar, signal.SIGKILL)
        worker.wait_for_line("Restarting it", count)
    server.start()
    wait_until(worker.is_ready, timeout=60)


def test_an_exiting_child_lets_a_thread_send_its_report(
    start_worker, app, redis, log, tmp_path, stock
):
    (tmp_path / "proj.py").write_text(PROJECT_WITH_THREADS)
    worker = start_worker(project="proj", stock=stock)
    app.send_task("report", [0.3, True], ignore_result=True)
    log.wait(1)
    worker.process.send_signal(signal.SIGTERM)
    worker.wait_for_line("Warm shutdown")
    redis.client.rpush("stopping", 1)
    assert worker.wait() == 0
    assert log.read() == ["started", "sent"]


def test_a_child_that_is_replaced_does_not_wait_long_for_a_thread(start_worker, app, log, tmp_path):
    (tmp_path / "proj.py").write_text(PROJECT_WITH_THREADS)
    start_worker("jobs", "--max-tasks-per-child=1", project="proj")
    for seconds in (600, 0.005):
        app.send_task("report", [seconds, False], ignore_result=True)
    assert log.wait(3) == ["started", "started", "sent"]


def test_a_thread_does_not_keep_a_child_alive_after_a_hard_time_limit(
    start_worker, app, log, tmp_path
):
    (tmp_path / "proj.py").write_text(PROJECT_WITH_THREADS)
    start_worker(project="proj")
    app.send_task("hang", time_limit=0.5, ignore_result=True)
    app.send_task("report", [0, False], ignore_result=True)
    assert log.wait(2) == ["started", "sent"]


def test_a_child_without_threads_exits_at_once(start_worker, send, log, tmp_path):
    """The child would wait for ten minutes if it took any thread of ours for one of the app."""
    (tmp_path / "proj.py").write_text(PROJECT_WITH_LONG_WAIT)
    worker = start_worker(project="proj", idle_thread=False)
    send("job", "jobs", "again", 1)
    log.wait(2)
    assert worker.end() == 0
