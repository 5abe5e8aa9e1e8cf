"""Idle workers take turns, and a turn that one of them cannot use goes to the next without a poll."""

from __future__ import annotations

import pytest
from redis import Redis

from celery_strategies.broker.models import Marker
from celery_strategies.consumer.sidecar import waker

with_and_without_tenants = pytest.mark.parametrize("fair_share", [None, True])


@pytest.fixture
def occupy(send):
    """Publish jobs that keep their slots, one at a time, and return the number of busy slots of each worker."""

    def occupy(workers, count=1, queue="jobs", **options):
        for _ in range(count):
            send("a", queue, "work", 60, **options)
            workers[0].run()
        return [len(each.worker.busy_slots) for each in workers]

    return occupy


@with_and_without_tenants
@pytest.mark.parametrize("prefix", ["", "app:"])
def test_jobs_spread_evenly_for_one_fetch_each(app, start, occupy, fair_share, prefix):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    workers = [start(strategies_fair_share=fair_share) for _ in range(3)]
    occupy(workers)  # The first job goes to the worker that was watching while the others joined.
    before = occupy(workers, 0)
    for priority in (0, 3, 6, 9, 0, 0):
        after = occupy(workers, tenant="a", priority=priority)
        assert workers[0].calls == ["fetch"]
    assert after == [count + 2 for count in before]


@with_and_without_tenants
def test_a_burst_spreads_evenly(start, send, occupy, fair_share):
    workers = [start(slots=8, strategies_fair_share=fair_share) for _ in range(3)]
    send("a " * 11, "jobs", "work", 60, tenant="a")
    counts = occupy(workers)
    assert sum(counts) == 12
    assert min(counts) >= 3


def test_only_the_latest_of_two_markers_on_their_way_appoints_a_watcher(start, occupy):
    workers = [start() for _ in range(3)]
    [queue] = workers[0].context.queues
    for _ in range(2):  # Redis gives each to a worker, and neither of them has read its own yet.
        workers[0].context.store.set_markers({queue: Marker.WATCH})
    workers[0].run()
    for _ in range(3):
        occupy(workers)
        assert workers[0].calls == ["fetch"]


def test_a_worker_without_an_idle_slot_passes_its_turn_on(start, occupy):
    workers = [start(slots=1), start(slots=6)]
    assert occupy(workers, 6) == [1, 5]
    workers[0].worker.finish(0)
    workers[0].run()
    assert occupy(workers, 2) == [1, 6]


@pytest.mark.parametrize("first", ["jobs", "other"])
def test_a_slot_that_takes_another_queues_job_leaves_no_job_behind(start, send, first):
    both = start("jobs,other", slots=1)
    second = ({"jobs", "other"} - {first}).pop()
    one = start("other")
    send("a", first, "work", 60)
    send("b", second, "work", 60)
    both.run()
    assert (both.worker.busy_slots, one.worker.busy_slots) == ([0], [0])


def test_a_queue_is_still_watched_after_a_stock_worker_has_taken_a_job(redis, start, send, occupy):
    workers = [start()]
    send("stock")
    redis.client.rpop("jobs")
    workers[0].run()
    assert occupy(workers) == [1]


def test_a_queue_is_still_watched_after_a_job_that_a_limit_holds_back(start, occupy):
    workers = [start(strategies_fair_share=True, strategies_limits={"tenants": {"a": {"to": 1}}})]
    assert occupy(workers, 3, tenant="a") == [1]
    assert occupy(workers, tenant="b") == [2]


def test_a_queue_is_still_watched_after_a_large_batch_that_a_limit_holds_back(start, send, occupy):
    workers = [start(strategies_fair_share=True, strategies_limits={"tenants": {"a": {"to": 1}}})]
    occupy(workers, tenant="a")
    send("a " * 150, "jobs", "work", 60, tenant="a")
    assert occupy(workers, tenant="b") == [2]
    assert occupy(workers, tenant="c") == [3]


def test_a_queue_is_still_watched_after_a_marker_in_another_database(redis, start, occupy):
    workers = [start()]
    with Redis(port=redis.port, db=1) as other:  # Redis tracks keys by their names alone.
        other.incr("strategies:{jobs}:last_marker")
        other.delete("strategies:{jobs}:last_marker")
    workers[0].run()
    assert occupy(workers) == [1]


def test_a_paused_queue_wakes_nobody_until_it_is_resumed(start, occupy, command):
    workers = [start() for _ in range(3)]
    command("pause --queue jobs")
    assert occupy(workers, 3) == [0, 0, 0]
    assert workers[0].calls == []
    command("resume --queue jobs")
    workers[0].run()
    assert sum(occupy(workers, 0)) == 3


def test_a_standby_takes_no_turn(start, occupy):
    workers = [start(strategies_consumer_priority=priority) for priority in (5, 0)]
    assert occupy(workers, 4) == [4, 0]


def test_a_standby_polls_for_the_jobs_that_a_busy_worker_leaves(start, occupy, clock):
    workers = [start(slots=1, strategies_consumer_priority=priority) for priority in (5, 0)]
    assert occupy(workers, 2) == [1, 0]
    clock.advance(0.31)
    workers[0].run()
    assert occupy(workers, 0) == [1, 1]


def test_every_turn_goes_to_the_single_active_consumer(start, send, log, clock):
    workers = [start(strategies_single_active_consumer=["jobs"]) for _ in range(3)]
    send("first")
    workers[0].run()
    clock.advance(0.5)  # The others learn of the lock from their heartbeats.
    workers[0].run()
    for number in range(2, 7):
        send("next")
        workers[0].run()
        assert len(log.read()) == number


@pytest.mark.parametrize("leaving", [0, 1])
def test_a_stopping_worker_passes_its_turn_on(start, occupy, leaving):
    workers = [start(), start()]
    workers.pop(leaving).context.table.worker.stopping = True
    workers[0].run()
    assert occupy(workers, 3) == [3]


def test_a_worker_whose_slots_do_not_respond_holds_up_only_one_turn(start, occupy, clock):
    workers = [start(), start(slots=8)]
    workers[0].is_suspended = True
    occupy(workers, 2)
    clock.advance(waker.FETCH_TIMEOUT)
    workers[0].run()
    assert occupy(workers, 4) == [0, 6]


def test_the_poll_replaces_a_lost_marker(start, occupy, clock):
    [idle] = workers = [start()]
    idle.sidecar.waker.connection.watched.clear()
    assert occupy(workers) == [0]
    clock.advance(0.5)
    idle.run()
    assert occupy(workers) == [2]


def test_an_added_queue_is_watched_at_once(start, occupy):
    workers = [start()]
    workers[0].worker.control("add_consumer", queue="other")
    workers[0].run()
    assert occupy(workers, queue="other") == [1]


@pytest.mark.parametrize("fault", ["closed", "silent"])
def test_a_failed_connection_is_replaced(redis, start, occupy, clock, fault):
    [idle] = workers = [start()]
    old = idle.sidecar.waker.connection
    if fault == "silent":
        old._deadline = 0
    else:
        [blocked] = (each for each in redis.client.client_list() if each["cmd"] == "bzpopmin")
        redis.client.client_kill_filter(_id=blocked["id"])
    idle.run()
    clock.advance(waker.RECONNECT_DELAY)
    idle.run()
    assert idle.sidecar.waker.connection is not old
    assert occupy(workers) == [1]


def test_the_last_worker_leaves_no_marker(redis, start, occupy):
    [idle] = workers = [start(slots=1)]
    occupy(workers, 2)
    assert redis.client.exists("strategies:{jobs}:marker")
    idle.worker.stop()
    assert not redis.client.keys("strategies:{jobs}:*marker")


def test_a_marker_of_the_wrong_type_is_moved_aside_and_logged(redis, start, occupy, clock, caplog):
    redis.client.set("strategies:{jobs}:marker", "foreign")
    workers = [start()]
    clock.advance(0.5)
    workers[0].run()
    assert occupy(workers) == [1]
    assert "strategies:{jobs}:marker had the wrong type" in caplog.text
