"""A worker's upkeep costs Redis little, with jobs or without. One without jobs also lets its processes sleep."""

from __future__ import annotations

import time
from functools import partial
from unittest.mock import Mock

import pytest

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.worker.pools.base import SlotPool
from tests.support.processes import count_wakeups
from tests.support.waiting import wait_until

FIVE_QUEUES = "jobs,b,c,d,e"


@pytest.fixture
def redis(start_redis):
    """A server of the test's own, so that no client of an earlier test adds to the counts."""
    return start_redis(keep=False)


@pytest.fixture
def start(start):
    """Start workers with the default lease, on which their pace depends."""
    return partial(start, strategies_lease=None)


@pytest.fixture
def wait(clock):
    """Let time pass for the fleet of an idle worker, and return the scripts that it has called."""

    def wait(idle, seconds):
        calls = []
        for _ in range(round(2 * seconds)):
            clock.advance(0.5)
            calls += idle.run(turns=4)
        return calls

    return wait


def is_dormant(idle):
    return idle.context.table.worker.is_dormant


@pytest.mark.parametrize("has_scheduled_job", [False, True])
def test_a_dormant_worker_sends_its_heartbeats_and_little_else(
    start, send, wait, has_scheduled_job
):
    idle = start(FIVE_QUEUES, strategies_fair_share=True)
    send("a", tenant="a", countdown=3600 * has_scheduled_job)
    wait(idle, 30)
    calls = wait(idle, 60)
    assert calls.count("heartbeat") == 24 + 1, "it registers again once"
    assert calls.count("promote_scheduled") == 12 * has_scheduled_job
    assert set(calls) <= {"heartbeat", "promote_scheduled", "refresh_reservations"}


def test_a_dormant_worker_still_does_its_maintenance(start, wait):
    idle = start()
    wait(idle, 30)
    assert wait(idle, 305).count("maintain_queues") == 1


@pytest.mark.parametrize("interval", [None, 0.5, 2.5, 5])
def test_limits_are_checked_every_ten_seconds_while_a_job_waits(
    redis, start, send, wait, command, interval
):
    # That check takes a lock back from a job that has long waited with it.
    idle = start(strategies_fair_share=True, strategies_heartbeat_interval=interval)
    command("pause --queue jobs")
    send("a", tenant="a")
    wait(idle, 15)
    assert is_dormant(idle)
    assert wait(idle, 60).count("prune_running") == 6
    assert redis.client.pttl("strategies:running_pruned") <= 10_000, "others may check, too"


@pytest.mark.parametrize("seconds", [0, 60], ids=["short jobs", "long jobs"])
def test_jobs_start_at_once_and_do_not_change_the_pace(start, send, log, wait, seconds):
    idle = start(slots=10)
    wait(idle, 5)
    assert is_dormant(idle)
    calls = []
    for number in range(10):
        send(f"a{number}", "jobs", "work", seconds)
        calls += idle.run()
        assert len(log.read()) == number + 1
        calls += wait(idle, 1)
    assert calls.count("heartbeat") == 4


def test_a_dormant_worker_warns_of_evictions(redis, start, wait, caplog):
    redis.client.config_set("maxmemory-policy", "allkeys-lru")
    idle = start()
    wait(idle, 60)
    redis.client.config_set("maxmemory-policy", "volatile-lru")  # Spare the test's own keys.
    redis.client.set("cached page", "", ex=60)
    redis.client.config_set("maxmemory", 1)
    wait_until(lambda: redis.client.info("stats")["evicted_keys"])
    redis.client.config_set("maxmemory", 0)
    redis.client.config_set("maxmemory-policy", "allkeys-lru")
    wait(idle, 10)
    assert "under the policy allkeys-lru, so waiting jobs may be lost" in caplog.text


@pytest.mark.parametrize("offset", [0, 0.5, 1, 1.5, 2])
def test_a_dormant_worker_recovers_a_dead_one_within_five_seconds_of_its_lease(
    app, start, send, log, wait, offset
):
    app.tasks["work"].acks_late = True
    dead = start()
    send("a", "jobs", "work", 60)
    dead.run()
    survivor = start()
    wait(survivor, 15 + offset)
    assert is_dormant(survivor)
    dead.kill()
    assert "unregister" not in wait(survivor, 29.5)
    assert "unregister" in wait(survivor, 5)
    assert "unregister" not in wait(survivor, 294)
    assert "unregister" in wait(survivor, 11)
    assert log.read() == ["a", "a"]
    survivor.worker.finish(*survivor.worker.busy_slots)
    wait(survivor, 5)
    assert is_dormant(survivor)


@pytest.mark.parametrize("has_later_job", [False, True])
def test_a_dormant_worker_promotes_the_job_of_a_dead_one(start, send, log, wait, has_later_job):
    survivor = start()
    if has_later_job:
        send("later", countdown=3600)
    wait(survivor, 5)
    survivor.is_suspended = True
    dead = start()
    send("soon", countdown=8)
    dead.step(0)
    dead.kill()
    survivor.is_suspended = False
    wait(survivor, 8.5)
    assert log.read() == ["soon"]


def test_the_poll_of_a_dormant_worker_replaces_a_lost_marker(start, send, log, wait):
    idle = start()
    wait(idle, 5)
    idle.sidecar.waker.connection.watched.clear()
    send("a")
    idle.run()
    assert log.read() == []
    wait(idle, 2.5)
    assert log.read() == ["a"]


def test_a_worker_with_a_single_active_consumer_queue_beats_twice_a_second(start, wait):
    idle = start(strategies_single_active_consumer=["jobs"])
    wait(idle, 5)
    assert wait(idle, 5).count("heartbeat") == 10


def test_a_worker_that_has_scaled_down_to_no_slots_is_dormant_until_a_job_waits(start, send, wait):
    idle = start()
    idle.context.table.phases[:] = bytes(4)
    idle.context.table.worker.target_slots = 0
    pool = Mock(context=idle.context, table=idle.context.table)
    wait(idle, 5)
    assert is_dormant(idle)
    idle.calls.clear()
    assert (SlotPool.count_wanted_slots(pool), idle.calls) == (0, [])
    send("a b")
    assert SlotPool.count_wanted_slots(pool) == 2


def test_a_closed_connection_brings_the_next_heartbeat_forward(redis, start, wait):
    idle = start()
    while "heartbeat" not in wait(idle, 0.5):
        pass
    [blocked] = (each for each in redis.client.client_list() if each["cmd"] == "bzpopmin")
    redis.client.client_kill_filter(_id=blocked["id"])
    assert "heartbeat" in wait(idle, 0.5)


def test_a_job_wakes_the_sidecar_and_the_background_threads_until_the_next_dormancy(
    start, send, wait
):
    idle = start()
    pipes = idle.context.dormancy.ended, idle.context.sidecar_wakeup
    for _ in range(2):
        wait(idle, 5)
        assert [each.is_pending() for each in pipes] == [False, False]
        send("a")
        idle.step(0)
        assert [each.is_pending() for each in pipes] == [True, True]


def test_a_job_that_is_fetched_as_the_dormancy_begins_ends_it(start, send, wait):
    idle = start()
    pipe = idle.sidecar.context.dormancy.ended
    drain = pipe.drain

    def fetch_meanwhile(size):
        drain(size)
        send("a", "jobs", "work", 60)
        idle.step(0)

    pipe.drain = fetch_meanwhile
    wait(idle, 5)
    assert idle.worker.busy_slots == [0]
    assert not is_dormant(idle)


def test_an_idle_slot_fetches_once_after_a_job_and_after_a_lost_connection(start, send, clock):
    # Only its own fetch repeats an ack that a failover has lost.
    def count_fetches(seconds):
        count = 0
        for _ in range(seconds // 10):
            clock.advance(10)
            for index, consumer in enumerate(idle.worker.slots):
                if consumer.slot.check_while_idle():
                    count += 1
                    idle.step(index)
        return count

    idle = start(strategies_lease=3600)
    count_fetches(10)
    assert count_fetches(100) == 0
    send("a")
    idle.run()
    assert count_fetches(100) == 1
    idle.sidecar._is_worker_running = Mock(return_value=False)
    idle.sidecar._on_redis_error(ConnectionLost())
    assert count_fetches(100) == 4


def test_an_idle_slot_keeps_its_connection_open(redis, start, monkeypatch):
    idle = start()
    idle.step(0)
    redis.client.config_resetstat()
    assert not idle.worker.slots[0].slot.check_while_idle()
    assert "cmdstat_ping" not in redis.client.info("commandstats")
    monkeypatch.setattr("celery_strategies.broker.pool.KEEPALIVE_INTERVAL", 0)
    assert not idle.worker.slots[0].slot.check_while_idle()
    assert redis.client.info("commandstats")["cmdstat_ping"]["calls"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "eventlet", "asyncio", "solo"])
def test_a_real_worker_becomes_quiet(redis, start_worker, send, log, pool):
    def measure():
        """Return the commands and the wakeups of each second, over two heartbeats."""
        before = redis.client.info("stats")["total_commands_processed"], count_wakeups(*pids)
        time.sleep(5)
        after = redis.client.info("stats")["total_commands_processed"], count_wakeups(*pids)
        return [(new - old) / 5 for new, old in zip(after, before, strict=True)]

    worker = start_worker(FIVE_QUEUES, pool=pool, slots=8, strategies_lease=None)
    send("a b c")
    log.wait(3)
    pids = worker.processes()
    wait_until(lambda: max(measure()) < 10, "the worker is quiet", 60)
    send("d")
    log.wait(4)
