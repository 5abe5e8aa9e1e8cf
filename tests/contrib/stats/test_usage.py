"""What a worker counts as the usage of each tenant, as a snapshot shows it."""

from __future__ import annotations

import os
import time
from typing import NamedTuple
from unittest.mock import Mock

import pytest
from celery.exceptions import Reject

from celery_strategies import Backoff, debounce, limit
from celery_strategies.admin import Client
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.consumer.ipc import runs
from celery_strategies.contrib.stats import updater
from celery_strategies.contrib.stats.buckets import Bucket
from celery_strategies.contrib.stats.models import Usage, UsageByTenant
from tests.support.usage import send_usage
from tests.support.waiting import wait_until


@pytest.fixture
def read(app):
    """Return the queue in a new snapshot."""

    def read(period=300):
        with connect(app) as store:
            return collect_snapshot(app, store, period).queues["jobs"]

    return read


@pytest.fixture
def worker(make_worker, clock):
    return make_worker(slots=2, strategies_fair_share=True)


class Figures(NamedTuple):
    """What the tests compare of a tenant's usage. ``waited`` is the sum of its jobs' waits, in seconds."""

    slot_seconds: float = 0
    starts: int = 0
    failures: int = 0
    waited: float = 0


def get_figures(usage):
    seconds, waited = round(usage.slot_seconds, 3), round(usage.waits.total, 3)
    return Figures(seconds, usage.starts, usage.failures, waited)


def test_a_running_job_shows_its_start_wait_and_time_and_its_end_adds_only_the_rest(
    worker, send, clock, read
):
    send("a", "jobs", "work", 1, tenant="acme")
    clock.advance(7)
    worker.run_for(clock, 3600, interval=600)
    figures = get_figures(read(7200).tenants["acme"].usage)
    assert figures == Figures(slot_seconds=3600, starts=1, waited=7)
    assert read().usage.get_mean_slots(read().tenants["acme"].usage) == pytest.approx(1, abs=0.001)
    clock.advance(2)
    worker.finish()
    clock.advance(30)
    worker.drain()
    figures = get_figures(read().usage_counters.tenants["acme"])
    assert figures == Figures(slot_seconds=3602, starts=1, waited=7)


def test_a_tenant_is_listed_for_as_long_as_the_period_has_its_usage(worker, send, clock, read):
    send("a", "jobs", "work", 1, tenant="acme")
    worker.run_for(clock, 20, interval=10)
    worker.finish()
    worker.drain()
    assert [(each.name, each.running) for each in read().tenants.values()] == [("acme", 0)]
    clock.advance(3600)
    assert read().tenants == {}
    assert get_figures(read(7200).tenants["acme"].usage) == Figures(slot_seconds=20, starts=1)


def test_a_queue_without_tenants_has_usage_too(make_worker, send, clock, read):
    worker = make_worker(strategies_strategy="round_robin")
    send("a b")
    clock.advance(3)
    worker.drain()
    assert get_figures(read().usage.total) == Figures(starts=2, waited=6)
    assert read().tenants == {}


def test_the_delay_of_a_countdown_or_a_retry_is_no_wait_and_no_start(worker, send, clock, read):
    send("a", "jobs", "again", 1, tenant="acme", countdown=60)
    worker.drain()
    assert read().usage.total.starts == 0
    clock.advance(62)
    worker.drain()
    clock.advance(1.2)
    worker.drain()
    assert get_figures(read().usage.total) == Figures(starts=2, waited=2 + 1)


def test_the_delay_of_a_debounce_or_a_back_off_is_no_wait(app, make_worker, clock, read):
    attempts = []

    @app.task(name="sync", shared=False)
    @debounce(10)
    def sync():
        attempts.append(None)
        if len(attempts) == 1:
            raise Backoff(100)

    worker = make_worker()
    sync.delay()
    clock.advance(12)
    worker.drain()
    clock.advance(103)
    worker.drain()
    assert get_figures(read().usage.total) == Figures(starts=2, waited=2 + 3)


def test_a_throttled_job_waits_and_an_expired_one_never_starts(app, make_worker, send, clock, read):
    @app.task(name="call", shared=False)
    @limit(rate="1/m")
    def call(name):
        pass

    worker = make_worker(strategies_fair_share=True)
    send("a b", "jobs", "call", tenant="acme")
    send("c", tenant="acme", expires=-1)
    worker.drain()
    assert read().usage.total.starts == 1
    clock.advance(61)
    worker.drain()
    assert get_figures(read().tenants["acme"].usage) == Figures(starts=2, waited=61)


@pytest.mark.parametrize("sent_at", ["", '"sent_at": "soon", ', '"sent_at": NaN, '])
def test_the_wait_is_unknown_without_a_valid_time(make_worker, send, redis, read, sent_at):
    send("a")
    message = redis.client.rpop("jobs").replace('"properties": {', '"properties": {' + sent_at)
    redis.client.lpush("jobs", message)
    make_worker().drain()
    usage = read().usage.total
    assert usage.starts == 1
    assert usage.p50_wait is None
    assert usage.mean_wait is None


def test_the_wait_is_unknown_after_a_stock_worker_has_returned_the_job(worker, send, redis, read):
    send("a", tenant="acme")
    flagged = '"delivery_info": {"redelivered": true, '
    redis.client.lpush("jobs", redis.client.rpop("jobs").replace('"delivery_info": {', flagged))
    worker.drain()
    assert (read().usage.total.starts, read().usage.total.mean_wait) == (1, None)


def test_a_dead_workers_usage_stays_and_its_lost_job_fails_for_its_tenant(
    worker, make_worker, send, clock, read
):
    send("a", "jobs", "work", 1, tenant="early")
    send("b", "jobs", "late", 1, tenant="late")
    worker.run_for(clock, 5)
    worker.die()
    other = make_worker()
    while not other.busy_slots:
        other.run_for(clock, 1)
    other.finish()
    clock.advance(300)  # The grace period of the job without acks_late.
    other.run_for(clock, 11)
    counters = read().usage_counters.tenants
    assert get_figures(counters["early"]) == Figures(slot_seconds=5, starts=1, failures=1)
    assert get_figures(counters["late"]) == Figures(slot_seconds=5, starts=2)
    assert counters["late"].waits.buckets.total() == 2


def test_a_redelivered_job_waits_from_its_latest_return_to_the_queue(app, worker, clock, read):
    attempts = []

    @app.task(name="refuse", shared=False, acks_late=True)
    def refuse():
        attempts.append(None)
        clock.advance(100)
        if len(attempts) < 3:
            raise Reject(requeue=True)

    refuse.delay()
    for wait in (1, 2, 4):
        clock.advance(wait)
        worker.step()
    worker.drain()
    figures = get_figures(read().usage_counters.total)
    assert figures == Figures(slot_seconds=300, starts=3, waited=1 + 2 + 4)


@pytest.mark.parametrize("keep_failed", [True, False])
def test_failures_agree_with_the_queues_own_count(app, worker, send, read, keep_failed):
    app.tasks["fail"].keep_failed = keep_failed
    send("a b", "jobs", "fail", tenant="acme")
    send("c", "jobs", "fail")
    send("d", tenant="zed")
    worker.drain()
    failures = {name: each.failures for name, each in read().usage.tenants.items()}
    assert failures == {"acme": 2, None: 1, "zed": 0}
    assert read().activity.totals.failed == 3


def test_a_long_name_is_counted_under_its_alias(worker, send, redis, clock, read):
    name = "a" + "é" * 300  # Only a producer without this package sends such a name.
    send("a", "jobs", "fail", tenant="NAME")
    send("b", "jobs", "work", 1, tenant="NAME")
    redis.client.lpush(
        "jobs", *(each.replace("NAME", name) for each in redis.client.rpop("jobs", 2))
    )
    worker.run_for(clock, 1)
    [tenant] = read().tenants.values()
    assert tenant.name == "a_~c8dd5211497cebc4b519ca70"
    assert get_figures(tenant.usage) == Figures(slot_seconds=1, starts=2, failures=1)


def test_a_stopping_worker_sends_its_last_jobs(worker, send, read):
    send("a", tenant="acme")
    worker.step()
    worker.stop()
    assert read().tenants["acme"].usage.starts == 1


@pytest.mark.parametrize("arrives", [True, False], ids=["reply lost", "call lost"])
def test_an_update_counts_once_if_the_connection_fails(worker, send, read, monkeypatch, arrives):
    def fail(*arguments):
        if arrives:
            send_usage(*arguments)
        raise ConnectionLost

    usage_updater, store = updater.UsageUpdater(worker.context), worker.context.store
    send("a", tenant="acme")
    worker.step()
    with monkeypatch.context() as patch:
        patch.setattr(updater, "send_update", fail)
        with pytest.raises(ConnectionLost):
            usage_updater.finish(store)
    send("b", tenant="acme")
    worker.step()
    usage_updater.finish(store)
    assert read().usage.total.starts == 2


@pytest.mark.parametrize("was_counted", [True, False])
def test_a_job_that_ends_while_the_sidecar_reads_counts_once(
    worker, send, clock, read, monkeypatch, was_counted
):
    send("a", "jobs", "work", 1, tenant="acme")
    worker.step()
    clock.advance(2)
    if was_counted:
        worker.run_sidecar()
    read_from = runs._read_from

    def finish_and_read(fd, offset):
        if worker.busy_slots:
            clock.advance(1)
            worker.finish()
        return read_from(fd, offset)

    monkeypatch.setattr(runs, "_read_from", finish_and_read)
    worker.run_for(clock, 3)
    assert get_figures(read().usage.total) == Figures(slot_seconds=3, starts=1)


def test_a_run_that_a_slot_writes_to_the_previous_file_is_not_lost(worker, send, read):
    state = worker.context.table.worker
    send("a", tenant="acme")
    worker.drain()
    send("b", tenant="acme")
    state.run_file = 1 - state.run_file
    worker.step()
    state.run_file = 1 - state.run_file
    worker.drain()
    assert read().usage.total.starts == 2
    assert [os.fstat(fd).st_size for fd in worker.context.config.run_fds] == [0, 0]


def test_a_record_that_was_cut_short_spoils_no_later_update(worker, send, read):
    for fd in worker.context.config.run_fds:
        os.write(fd, b"0 17\0" + b"999 1 2.0 1.0 0 jobs\n\0")
    send("a", tenant="acme")
    worker.drain()
    assert read().usage.total.starts == 1


def test_a_large_fleet_sends_updates_less_often(worker, monkeypatch):
    monkeypatch.setattr(updater.time, "monotonic", lambda: 0)
    usage_updater = updater.UsageUpdater(worker.context)
    for competitors, interval in {0: 5, 99: 5, 199: 10}.items():
        usage_updater.on_heartbeat(Mock(competitors=competitors))
        usage_updater.finish(worker.context.store)
        assert usage_updater.next_run == interval


def test_many_queues_all_get_updates(app, make_worker, send, monkeypatch):
    monkeypatch.setattr(updater, "MAX_UPDATES", 2)
    worker = make_worker("a,b,c")
    for queue in "abc":
        send("x", queue)
    worker.drain()
    with connect(app) as store:
        queues = collect_snapshot(app, store).queues
    assert [queues[name].usage.total.starts for name in "abc"] == [1, 1, 1]


def test_a_worker_with_many_busy_queues_sends_updates_less_often(make_worker, send, monkeypatch):
    monkeypatch.setattr(updater, "MAX_UPDATES", 0.5)
    monkeypatch.setattr(updater, "IDLE_UPDATE_INTERVAL", 0)
    worker = make_worker("a,b,c,d,e,f,g,h,i")
    usage_updater = updater.UsageUpdater(worker.context)
    stopped = Mock(monotonic=lambda: usage_updater._next_idle_update, time=time.time)
    monkeypatch.setattr(updater, "time", stopped)
    for busy, interval in {"abcde": 10, "ab": 5, "": 5}.items():
        for queue in busy:
            send("x", queue)
            worker.step()
        usage_updater.finish(worker.context.store)
        assert usage_updater.next_run == usage_updater._next_idle_update + interval


def test_the_sidecar_writes_one_bucket_in_each_turn(worker, send, read, monkeypatch):
    send("a", tenant="acme")
    worker.step()
    sidecar, written, encode = worker.create_sidecar(), [], Bucket.encode

    def count(bucket):
        written[-1] += 1
        return encode(bucket)

    monkeypatch.setattr(Bucket, "encode", count)
    while not written or sidecar.has_unfinished_work:
        written.append(0)
        sidecar.run_duties()
    assert (max(written), sum(written)) == (1, 4)
    assert read().usage.total.starts == 1


def test_a_sidecar_that_is_stopped_during_an_update_completes_it(worker, send, read):
    send("a", tenant="acme")
    worker.step()
    sidecar = worker.create_sidecar()
    while not worker.context.table.worker.usage_update_number:
        sidecar.run_duties()
    worker.context.table.worker.stopped = True
    sidecar.run()
    updater.UsageUpdater(worker.context).finish(worker.context.store)
    assert read().usage.total.starts == 1


def test_updates_count_once_while_another_worker_keeps_compacting(worker, send, read, clock):
    usage_updater = updater.UsageUpdater(worker.context)
    store = worker.context.store
    send("a", tenant="acme")
    worker.step()
    for number, _ in enumerate(usage_updater.run(store), 1):
        clock.advance(121)
        send_usage(store, "rival", number, "jobs", UsageByTenant(tenants={"zed": Usage(0, 1)}))
    starts = {name: usage.starts for name, usage in read().usage.tenants.items()}
    assert starts == {"acme": 1, "zed": number}


def test_an_idle_worker_dates_the_failures_of_jobs_that_never_start(
    worker, redis, clock, read, monkeypatch
):
    monkeypatch.setattr(updater, "IDLE_UPDATE_INTERVAL", 0)
    for _ in range(2):
        clock.advance(3600)
        redis.client.lpush("jobs", "not a message")
        worker.drain()
    assert (read().usage.total.failures, read(7200).usage.total.failures) == (1, 2)


def test_the_history_has_every_interval_since_the_first_job(app, worker, send, clock):
    clock.advance(60 - clock.time() % 60 + 30)
    assert Client(app).get_usage_history("jobs", 300) == []
    send("a", "jobs", "work", 1, tenant="acme")
    worker.run_for(clock, 45, interval=3)
    worker.finish()
    worker.run_for(clock, 60, interval=60)
    history = Client(app).get_usage_history("jobs", 300)
    with pytest.raises(ValueError, match="at most 24 h"):
        Client(app).get_usage_history("jobs", 86_401)
    assert [round(each.seconds) for each in history] == [15] * 7 + [0]
    assert [round(each.total.slot_seconds) for each in history] == [15] * 3 + [0] * 5


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "eventlet", "asyncio"])
def test_every_pool_counts_running_and_finished_jobs(app, start_worker, send, read, pool):
    app.conf.strategies_fair_share = True
    start_worker(pool=pool)
    send("a b", tenant="short")
    wait_until(lambda: read().usage.total.starts == 2)
    send("c", "jobs", "work", 60, tenant="long")
    wait_until(lambda: read().usage.total.slot_seconds > 1)
    usage = read().usage
    assert [(name, each.starts) for name, each in usage.tenants.items()] == [
        ("long", 1),
        ("short", 2),
    ]
    assert usage.total.waits.buckets.total() == 3


@pytest.mark.slow
def test_the_run_of_a_killed_child_counts(start_worker, send, read, log):
    start_worker(strategies_fair_share=True)
    send("a", "jobs", "die", 2, tenant="acme")
    wait_until(lambda: read().usage.total.starts == 3)
    assert log.read() == ["a"] * 3


def test_a_worker_counts_its_own_outcomes(app, worker, send, clock, read):
    send("a b", "jobs", "fail")
    send("c")
    send("d", "jobs", "again", 1)
    worker.drain()
    [own] = read().usage.workers.values()
    assert (own.name, own.slots) == (worker.name, 2)
    assert own.failed == 2
    assert own.succeeded == 1
    assert own.retried == 1


def test_a_stopping_worker_counts_as_gone_although_it_still_sends_updates(
    worker, send, clock, read
):
    send("a", "jobs", "work", 1)
    worker.drain()
    worker.context.table.worker.stopping = True
    began_at = clock.time()
    for _ in range(3):
        worker.run_sidecar()
        clock.advance(10)
    [own] = read().usage.workers.values()
    assert (own.seen_at, own.slot_seconds) == (began_at, 20)


def test_processes_that_keep_dying_are_a_finding_although_no_job_fails(
    start_worker, send, command, log
):
    start_worker(slots=2)
    send("a b c", "jobs", "die", 1)
    wait_until(
        lambda: command("status").startswith("WARN  failures: 3 worker processes died during a job")
    )
    assert sorted(log.read()) == list("aabbcc")


@pytest.mark.slow
def test_a_time_limit_is_a_failure_of_the_worker_but_no_crash(start_worker, send, read):
    start_worker()
    send("a", "jobs", "work", 60, time_limit=0.5)
    [own] = wait_until(lambda: [each for each in read().usage.workers.values() if each.attempts])
    assert (own.failed, own.crashes) == (1, 0)
