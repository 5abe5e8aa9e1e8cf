"""A job for a fanout exchange runs once on every worker."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest
from kombu import Exchange, Queue

from tests.support.records import get_records
from tests.support.waiting import wait_until
from tests.worker.broadcast_project import configure


@pytest.fixture
def start(start_worker, redis):
    """Start a worker, and wait until it has subscribed to both exchanges."""

    def start(**options):
        before = count_subscribers(redis, "shared")
        worker = start_worker("", project="tests.worker.broadcast_project", **options)
        wait_until(lambda: count_subscribers(redis, "shared") > before, "the worker has subscribed")
        return worker

    return start


@pytest.fixture
def worker(app, redis, make_worker):
    """An in-process worker that has subscribed to both exchanges."""
    configure(app, redis.url)
    worker = make_worker("")

    def has_subscribed():
        with suppress(TimeoutError):  # Kombu subscribes when it first waits.
            worker.connection.drain_events(timeout=0.001)
        return redis.client.pubsub_numpat() == 2

    wait_until(has_subscribed)
    return worker


def receive(worker):
    """Let an in-process worker take one broadcast from its subscription, and run what it can."""
    worker.connection.drain_events(timeout=20)
    worker.drain()


def count_subscribers(redis, exchange):
    """Return the number of workers that listen to an exchange. Kombu ignores an empty message."""
    return redis.client.publish(f"/0.{exchange}/jobs", "")


@pytest.fixture
def announce(app):
    def announce(name, exchange="shared", **options):
        queue = Queue(exchange, Exchange(exchange, type="fanout"), routing_key="jobs")
        app.send_task("announce", (name,), queue=queue, ignore_result=True, **options)

    return announce


@pytest.mark.slow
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


@pytest.mark.slow
def test_every_worker_has_its_own_rate_limit_for_broadcasts(start, stock, announce, log):
    workers = [start(stock=stock, task_default_rate_limit="1/h") for _ in range(2)]
    announce("a")
    assert set(log.wait(2)) == {f"a on {worker.name}" for worker in workers}


def test_a_broadcast_goes_before_the_backlog(worker, send, announce, log):
    send("busy", "jobs", "work", 60)
    send("waiting")
    worker.drain()
    announce("a")
    receive(worker)
    worker.finish()
    worker.drain()
    assert log.read() == ["busy", f"a on {worker.name}", "waiting"]


def test_a_cancelled_consumer_gets_no_broadcast(redis, worker, announce, log):
    worker.control("cancel_consumer", queue="shared")
    wait_until(lambda: not count_subscribers(redis, "shared"), "the worker has unsubscribed")
    announce("a", "shared")
    announce("b", "unique")
    receive(worker)
    assert log.read() == [f"b on {worker.name}"]


@pytest.mark.parametrize("crashes", [False, True], ids=["shutdown", "crash"])
def test_the_copies_of_a_worker_are_deleted_with_it(
    redis, clock, worker, make_worker, announce, log, crashes
):
    for countdown in (None, 3600):
        announce("a", countdown=countdown)
        receive(worker)
    assert len(log.read()) == len(redis.client.keys("*broadcast@*scheduled")) == 1
    if crashes:
        worker.die()
        make_worker().run_for(clock, 11)
    else:
        worker.stop()
    assert not redis.client.keys("*broadcast@*")
    assert not redis.client.hkeys("strategies:queues")


def test_a_broadcast_that_cannot_be_stored_is_logged(redis, worker, announce, log, caplog):
    key = next(iter(worker.context.queues)).name
    redis.client.set(key, "in the way")
    announce("lost")
    worker.connection.drain_events(timeout=20)
    assert "Dropping a broadcast message that cannot be stored: WRONGTYPE" in caplog.text
    redis.client.delete(key)
    announce("next")
    receive(worker)
    assert log.read() == [f"next on {worker.name}"]


def test_a_broadcast_that_needs_a_stock_worker_is_dropped_with_an_error(redis, app, worker, caplog):
    queue = Queue("shared", Exchange("shared", type="fanout"), routing_key="jobs")
    app.send_task("batched", queue=queue, ignore_result=True)
    receive(worker)
    assert "Dropping a broadcast job of task batched" in caplog.text
    assert not get_records(redis, "running")
    assert not redis.client.keys("*scheduled")
