"""Each row of the README's table, on a stock worker and on ours. The tests are in the order of the rows.

To show that something doesn't happen, a test publishes a last job, ``end``, and waits for that.
"""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from celery_strategies import Client, JobSelector, JobState
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

LIMITED_PROJECT = """
from celery_strategies import limit
from tests.support.project import app, write

@app.task(name="limited")
@limit(rate="1/h")
def limited():
    write("limited")
"""
ASYNC_PROJECT = """
from tests.support.project import app, write

@app.task(name="coroutine")
async def coroutine():
    write("coroutine")
"""


@pytest.fixture
def read_until_end(send, log):
    """Publish the job ``end``, and return what has been logged before it."""

    def read_until_end(**options):
        send("end", **options)
        wait_until(lambda: "end" in log.read(), "the last job has run", 60)
        return log.read()[: log.read().index("end")]

    return read_until_end


def count_jobs(app, state):
    return len(Client(app).list_jobs(JobSelector(states={state})).jobs)


@pytest.mark.parametrize("countdown", [None, 4], ids=["long", "eta"])
def test_a_job_that_outlasts_the_visibility_timeout(
    app, start_worker, send, log, read_until_end, stock, countdown
):
    app.conf.broker_transport_options = {"visibility_timeout": 1}
    start_worker(stock=stock, slots=3)
    send("job", "jobs", "late", 600, countdown=countdown)
    send("received")
    wait_until(lambda: "received" in log.read())
    time.sleep(1.5)  # The visibility timeout.
    with app.connection() as connection:
        # Stock workers do this when they start, and every 100 seconds.
        connection.default_channel.qos.restore_visible(interval=1)
    read_until_end(countdown=countdown)
    wait_until(lambda: log.read().count("job") >= (2 if stock else 1))
    assert log.read().count("job") == (2 if stock else 1)


def test_jobs_beside_a_busy_worker_and_an_idle_one(start_worker, send, log, read_until_end, stock):
    busy = start_worker(stock=stock)
    send("long", "jobs", "work", 600)
    log.wait(1)
    send("a b c d")
    busy.wait_for_line("] received", 5 if stock else 1)
    start_worker(stock=stock)
    assert read_until_end() == (["long"] if stock else ["long", *"abcd"])


def test_the_jobs_of_a_killed_worker(app, start_worker, send, log, read_until_end, stock):
    app.conf.update(strategies_lease=5, strategies_lost_job_grace=0)
    worker = start_worker(stock=stock, slots=2)
    send("early", "jobs", "work", 600)
    send("late", "jobs", "late", 600)
    log.wait(2)
    # A stock worker acknowledges a job just after its start.
    wait_until(lambda: not stock or log.server.client.hlen("unacked") == 1)
    worker.crash()
    start_worker(stock=stock, slots=2)
    if not stock:
        log.wait(3)
        wait_until(lambda: count_jobs(app, JobState.FAILED), "the early job is kept")
    assert read_until_end()[2:] == ([] if stock else ["late"])
    assert count_jobs(app, JobState.FAILED) == (0 if stock else 1)


def test_a_connection_that_drops_silently(redis, start_worker, send, log):
    """Both workers run at once, so that the stock worker has had at least as long as ours."""
    with closing(Proxy(lambda: redis.port)) as proxy:
        for queue in ("stock", "ours"):
            start_worker(queue, stock=queue == "stock", broker_url=proxy.url)
            send("before", queue)
        log.wait(2)
        proxy.blackhole()
        for queue in ("stock", "ours"):
            send(f"{queue}1 {queue}2", queue)
        assert log.wait(4, timeout=60)[2:] == ["ours1", "ours2"]


def test_a_rate_limit_on_two_workers(app, start_worker, log, tmp_path, stock):
    (tmp_path / "proj.py").write_text(LIMITED_PROJECT)
    app.conf.worker_prefetch_multiplier = 1
    app.conf.task_default_rate_limit = "1/h" if stock else None
    workers = [start_worker(stock=stock, project="proj") for _ in range(2)]
    for _ in range(6):
        app.send_task("limited")
    if stock:
        for worker in workers:
            worker.wait_for_line("] received", 2)
    else:
        wait_until(lambda: count_jobs(app, JobState.THROTTLED) == 5)
    assert len(log.wait(2 if stock else 1)) == (2 if stock else 1)


def test_an_urgent_job_behind_a_backlog(app, start_worker, send, log, stock):
    worker = start_worker(stock=stock)
    running = app.send_task("work", ["running", 600], priority=9)
    log.wait(1)
    send("a b", priority=9)
    worker.wait_for_line("] received", 3 if stock else 1)
    send("urgent", priority=0)
    running.revoke(terminate=True, signal="SIGUSR1")
    assert log.wait(4)[1:] == (["a", "b", "urgent"] if stock else ["urgent", "a", "b"])


def test_a_retry_of_failed_jobs(start_worker, send, read_until_end, log, command, stock):
    start_worker(stock=stock)
    send("bad", "jobs", "fail")
    send("next")
    log.wait(2)
    command("jobs retry --queue jobs --force")
    assert read_until_end().count("bad") == (1 if stock else 2)


def test_an_async_task(app, start_worker, read_until_end, tmp_path, stock):
    (tmp_path / "proj.py").write_text(ASYNC_PROJECT)
    start_worker(stock=stock, project="proj")
    app.send_task("coroutine")
    assert read_until_end() == ([] if stock else ["coroutine"])
