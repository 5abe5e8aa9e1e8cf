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
