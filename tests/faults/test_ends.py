"""A worker that ends leaves nothing behind: no process, no key, no job lost, and none done twice."""

from __future__ import annotations

import signal

import pytest

from tests.faults.conftest import left_in, wait_until_done
from tests.support.waiting import wait_until

POOLS = ["prefork", "threads", "solo", "gevent", "asyncio"]


@pytest.fixture
def busy(start_worker, send, log):
    """Start a worker with six jobs, as many running as it has slots. Return it, and how many that are."""

    def start(pool, task, seconds, **settings):
        slots = 1 if pool == "solo" else 3
        # First: until its pulse has started, nobody wakes the slots of a new worker.
        send("a b c d e f", "jobs", task, seconds)
        worker = start_worker(slots=slots, pool=pool, **settings)
        log.wait(slots)
        return worker, slots

    return start


@pytest.fixture
def run_the_rest(redis, start_worker, log):
    """Have another worker with one slot do what is left; return the names of what it has begun, in order."""

    def run():
        before = len(log.read())
        start_worker()
        wait_until_done(redis)
        return [entry for entry in log.read()[before:] if not entry.endswith("done")]

    return run


@pytest.mark.parametrize("pool", POOLS)
def test_a_warm_shutdown_finishes_what_runs_and_leaves_the_rest(
    redis, busy, log, run_the_rest, pool
):
    worker, slots = busy(pool, "late", 0.5)
    worker.end(signal.SIGTERM)
    entries = log.read()
    assert len(entries) == 2 * slots
    assert not left_in(redis)
    assert run_the_rest() == list("abcdef")[slots:]


@pytest.mark.parametrize("pool", ["prefork", "asyncio", "gevent", "eventlet"])
@pytest.mark.parametrize("seconds", [0, 1], ids=["cold", "soft"])
def test_a_shutdown_that_cuts_jobs_off_returns_those_that_are_acknowledged_late(
    redis, busy, log, run_the_rest, pool, seconds
):
    worker, slots = busy(pool, "late", 4, worker_soft_shutdown_timeout=seconds)
    worker.end(signal.SIGQUIT)
    assert len(log.read()) == slots
    assert not left_in(redis)
    assert redis.client.llen("jobs") == 6


def test_a_soft_shutdown_lets_short_jobs_end(redis, busy, log):
    worker, slots = busy("prefork", "late", 0.5, worker_soft_shutdown_timeout=4)
    worker.end(signal.SIGQUIT)
    assert len(log.read()) == 2 * slots
    assert not left_in(redis)
    assert redis.client.llen("jobs") == 6 - slots


@pytest.mark.parametrize("pool", ["prefork", "threads", "asyncio"])
def test_a_cold_shutdown_repeats_no_job_that_was_acknowledged_early(redis, busy, log, pool):
    worker, slots = busy(pool, "work", 4)
    worker.end(signal.SIGQUIT)
    assert len(log.read()) == slots
    assert not left_in(redis)
    assert redis.client.llen("jobs") == 6 - slots


def test_a_worker_ends_while_redis_is_away_and_others_find_what_it_held(
    broker, start_worker, send, log
):
    worker = start_worker(slots=2)
    send("a b c d", "jobs", "late", 0.5)
    log.wait(2)
    broker.stop()
    worker.end(signal.SIGTERM)
    assert sorted(log.read()) == ["a", "a done", "b", "b done"]
    broker.start()
    start_worker()
    wait_until(lambda: {"c done", "d done"} <= set(log.read()))
    wait_until_done(broker)
    wait_until(lambda: broker.client.zcard("strategies:workers") == 1, "the other is forgotten")
