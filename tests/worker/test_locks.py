"""The Redis lock bootstep logs, reports and releases a worker's locks and standby state."""

from __future__ import annotations

import signal

import pytest

from tests.support.waiting import wait_until

LOCK = "the single active consumer lock of queue jobs"


def get_locks(app, worker):
    return app.control.inspect([worker.name], timeout=10).stats()[worker.name]["strategies_locks"]


def wait_for_line(worker, text):
    wait_until(lambda: text in worker.log(), f"the worker logs {text!r}")


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent"])
def test_a_lock_is_logged_shown_in_stats_and_released_at_shutdown(app, start_worker, send, pool):
    worker = start_worker(pool=pool, strategies_single_active_consumer=["jobs"])
    assert get_locks(app, worker) == {"held": {}, "standby": []}
    send("a")
    wait_for_line(worker, f"Acquired {LOCK}")
    assert f"(fencing token {get_locks(app, worker)['held']['jobs']})" in worker.log()
    worker.end()
    assert f"Released {LOCK}" in worker.log()


@pytest.mark.slow
def test_locks_are_released_before_a_shutdown_waits_for_other_jobs(app, start_worker, send, log):
    app.conf.strategies_single_active_consumer = ["jobs"]
    worker = start_worker("jobs,other", slots=2)
    send("a")
    send("long", "other", "work", 100)
    log.wait(2)
    worker.process.send_signal(signal.SIGTERM)
    wait_for_line(worker, f"Released {LOCK}")
    assert worker.process.poll() is None


@pytest.mark.slow
def test_a_worker_without_a_free_slot_logs_the_loss_of_its_lock(app, start_worker, send, log):
    app.conf.strategies_single_active_consumer = ["jobs"]
    first = start_worker("jobs,other")
    send("a")
    wait_for_line(first, f"Acquired {LOCK}")
    send("long", "other", "work", 100)
    log.wait(2)
    second = start_worker()
    send("b")
    wait_for_line(second, f"Acquired {LOCK}")
    wait_for_line(first, f"Lost {LOCK}")
    assert get_locks(app, first)["held"] == {}


@pytest.mark.slow
def test_standby_state_is_logged_and_shown_in_stats(app, start_worker):
    primary = start_worker("jobs", "--consumer-priority", "10")
    standby = start_worker("jobs,other")
    wait_for_line(standby, "Standing by on queue jobs")
    assert get_locks(app, standby)["standby"] == ["jobs"]
    primary.end()
    wait_for_line(standby, "No longer standing by on queue jobs")
    assert get_locks(app, standby)["standby"] == []


WITHOUT_STEP = """
from celery_strategies.worker.locks import RedisLockStep
from tests.support.project import app

RedisLockStep.enabled = False
"""


@pytest.mark.slow
def test_without_the_step_a_worker_takes_no_lock_and_makes_no_other_stand_by(
    app, start_worker, send, log, tmp_path
):
    app.conf.strategies_single_active_consumer = ["jobs"]
    (tmp_path / "without_step.py").write_text(WITHOUT_STEP)
    send("locked")
    send("free", "other")
    start_worker("jobs,other", "--consumer-priority", "10", project="without_step")
    assert log.wait(1) == ["free"]
    candidate = start_worker()
    wait_for_line(candidate, f"Acquired {LOCK}")
    assert log.wait(2) == ["free", "locked"]


def test_a_worker_that_has_withdrawn_takes_no_lock_again(make_worker, send, log):
    worker = make_worker(strategies_single_active_consumer=["jobs"])
    send("a")
    worker.drain()
    worker.locks.withdraw()
    send("b")
    worker.drain()
    assert log.read() == ["a"]
    make_worker().drain()
    assert log.read() == ["a", "b"]
