"""A job for a fanout exchange runs once on every worker."""

from __future__ import annotations

from functools import partial

import pytest
from kombu import Exchange, Queue

from tests.support.waiting import wait_until


@pytest.fixture
def start(start_worker, redis):
    """Start a worker, and wait until it has subscribed to both exchanges."""

    def start(**options):
        before = count_subscribers(redis, "shared")
        worker = start_worker("", project="tests.worker.broadcast_project", **options)
        wait_until(lambda: count_subscribers(redis, "shared") > before, "the worker has subscribed")
        return worker

    return start


def count_subscribers(redis, exchange):
    """Return the number of workers that listen to an exchange. Kombu ignores an empty message."""
    return redis.client.publish(f"/0.{exchange}/jobs", "")


@pytest.fixture
def announce(app):
    def announce(name, exchange="shared", **options):
        queue = Queue(exchange, Exchange(exchange, type="fanout"), routing_key="jobs")
        app.send_task("announce", (name,), queue=queue, ignore_result=True, **options)

    return announce


def test_every_worker_runs_a_broadcast_once_even_if_it_is_busy(start, stock, send, announce, log):
    workers = [start(stock=stock), start(stock=stock)]
    send("busy", "jobs", "work", 2)
    log.wait(1)
    announce("a", "unique")
    announce("b", "shared")
    announce("c", countdown=0.5)
    expected = {f"{name} on {worker.name}" for name in "abc" for worker in workers}
    assert set(log.wait(7)[1:]) == expected
    for worker in workers:
        assert worker.end() == 0
    assert len(log.read()) == 7


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio", "gevent"])
def test_broadcasts_resume_after_a_lost_connection(redis, start, announce, log, pool):
    worker = start(pool=pool)
    redis.client.client_kill_filter(_type="pubsub")
    worker.wait_for_line("Connection to broker lost")
    wait_until(partial(count_subscribers, redis, "shared"), "the worker has subscribed again")
    announce("a")
    assert log.wait(1) == [f"a on {worker.name}"]


def test_every_worker_has_its_own_rate_limit_for_broadcasts(start, stock, announce, log):
    workers = [start(stock=stock, task_default_rate_limit="1/h") for _ in range(2)]
    announce("a")
    assert set(log.wait(2)) == {f"a on {worker.name}" for worker in workers}


def test_a_broadcast_goes_before_the_backlog(redis, start, send, announce, log):
    worker = start()
    send("busy", "jobs", "work", 1.5)
    send("waiting")
    log.wait(1)
    announce("a")
    assert log.wait(3) == ["busy", f"a on {worker.name}", "waiting"]


def test_a_cancelled_consumer_gets_no_broadcast(redis, app, start, announce, log):
    worker = start()
    app.control.cancel_consumer("shared")
    wait_until(lambda: not count_subscribers(redis, "shared"), "the worker has unsubscribed")
    announce("a", "shared")
    announce("b", "unique")
    assert log.wait(1) == [f"b on {worker.name}"]


@pytest.mark.parametrize("crashes", [False, True], ids=["shutdown", "crash"])
def test_the_copies_of_a_worker_are_deleted_with_it(
    redis, start, start_worker, announce, log, crashes
):
    worker = start(strategies_stale_after=3)
    announce("now")
    announce("later", countdown=3600)
    wait_until(lambda: redis.client.keys("*broadcast@*scheduled"), "the copy is scheduled")
    log.wait(1)
    if crashes:
        wait_until(lambda: not redis.client.exists("unacked"), "the first copy is acked")
        worker.crash()
        start_worker()
    else:
        worker.end()
    wait_until(lambda: not redis.client.keys("*broadcast@*"), "no key of the queue remains")
    assert not redis.client.hkeys("strategies:queues")


def test_a_broadcast_that_cannot_be_stored_is_logged(redis, app, start, announce, log):
    worker = start()
    [stats] = app.control.inspect(limit=1, timeout=10).stats().values()
    key = stats["strategies"]["queues"][0]
    redis.client.set(key, "in the way")
    announce("lost")
    worker.wait_for_line("Dropping a broadcast message that cannot be stored: WRONGTYPE")
    redis.client.delete(key)
    announce("next")
    assert log.wait(1) == [f"next on {worker.name}"]


def test_a_broadcast_that_needs_a_stock_worker_is_dropped_with_an_error(redis, app, start):
    worker = start()
    queue = Queue("shared", Exchange("shared", type="fanout"), routing_key="jobs")
    app.send_task("batched", queue=queue, ignore_result=True)
    worker.wait_for_line("Dropping a broadcast job of task batched")
    wait_until(lambda: not redis.client.exists("unacked"), "the job is acked")
    assert not redis.client.keys("*scheduled")
