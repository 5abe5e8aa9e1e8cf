"""Stock and strategies workers share queues without losing or repeating jobs."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

from celery_strategies import Client
from tests.support.records import get_records
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

#: At startup, a stock worker restores messages that have been unacknowledged for this many seconds.
VISIBILITY_TIMEOUT = 3
OPTIONS = {"broker_transport_options": {"visibility_timeout": VISIBILITY_TIMEOUT}}


def wait_until_visible(redis):
    """Wait until an unacknowledged message has exceeded the visibility timeout."""

    def is_visible():
        return redis.client.zcount("unacked_index", 0, time.time() - VISIBILITY_TIMEOUT)

    wait_until(is_visible, "a message has been held for long enough")


def test_stock_and_strategies_workers_share_a_queue(send, start_worker, log):
    start_worker(stock=True, worker_prefetch_multiplier=1)
    start_worker()
    names = [str(n) for n in range(60)]
    send(" ".join(names))
    assert sorted(log.wait(60), key=int) == names
    # Each worker has one slot, so both of these start only if both workers fetch.
    send("a b", "jobs", "late", 600)
    assert sorted(log.wait(62)[60:]) == ["a", "b"]


def test_stock_worker_restores_abandoned_jobs_but_not_running_ones(redis, send, start_worker, log):
    send("long", "jobs", "late", 600)
    start_worker(**OPTIONS)
    log.wait(1)
    [running] = get_records(redis, "running")
    send("abandoned", "jobs", "late", 600)
    dead = start_worker(stock=True, **OPTIONS)
    log.wait(2)
    dead.crash()
    wait_until_visible(redis)
    start_worker(stock=True, slots=2, **OPTIONS)
    assert log.wait(3) == ["long", "abandoned", "abandoned"]
    assert get_records(redis, "running") == [running], "the same pass has restored the running job"


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_rollback_hands_the_jobs_of_the_last_strategies_worker_to_stock_workers(
    app, send, start_worker, log, pool
):
    send("first", task="late")
    send("abandoned", "jobs", "late", 60)
    ours = start_worker(pool=pool, strategies_lease=2)
    log.wait(3)
    ours.crash()
    start_worker(stock=True)
    with closing(Client(app)) as client:
        wait_until(lambda: not client.get_snapshot().queues["jobs"].consumers, "the lease ends")
        client.rollback()
    assert log.wait(4) == ["first", "first done", "abandoned", "abandoned"]
