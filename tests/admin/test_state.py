"""``Client`` counts backlogs, finds jobs however they move, and tells positions."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import uuid
from contextlib import closing
from unittest.mock import patch

import pytest
from celery.exceptions import SoftTimeLimitExceeded
from kombu import Exchange, Queue

from celery_strategies import Backlog, Client, JobState, StrategiesError, debounce, limit
from celery_strategies.admin import JobSelector
from celery_strategies.broker.connection import RedisConnection
from celery_strategies.broker.operations import browse, queries
from tests.support.client import get_states
from tests.support.waiting import sleep


@pytest.fixture
def queues(app):
    with closing(Client(app)) as queues:
        yield queues


@pytest.fixture
def every_state(app, make_worker, send, command):
    """Give acme one job in each state, named after it, and bolt one that waits."""

    @app.task(name="alone", shared=False)
    @limit(to=1)
    def alone(name):
        sleep(60)

    @app.task(name="broken", shared=False)
    def broken(name):
        raise KeyError

    worker = make_worker(slots=2, strategies_fair_share=True, strategies_history=3)
    send("a", tenant="acme", task_id="cancelled")
    command("jobs cancel cancelled --force")
    send("a", tenant="acme", task_id="expired", expires=-1)
    command("pause --task late")
    send("a", tenant="acme", task_id="succeeded")
    send("a", task="broken", tenant="acme", task_id="failed")
    send("a", task="alone", tenant="acme", task_id="running")
    send("a", task="alone", tenant="acme", task_id="throttled")
    send("a", task="late", tenant="acme", task_id="paused")
    send("a", tenant="acme", task_id="scheduled", countdown=600)
    worker.drain()
    send("a", tenant="acme", task_id="waiting")
    send("b", tenant="bolt", task_id="other")
    worker.run_sidecar()
    send("a", tenant="acme", task_id="new", priority=3)
    return worker


def test_a_backlog_counts_every_waiting_state_in_one_round_trip(queues, every_state):
    assert queues.get_backlog("jobs") == Backlog(queued=5, scheduled=1)
    assert queues.get_backlog("jobs", "acme") == Backlog(queued=4, scheduled=1)
    assert queues.get_backlog("jobs", "nobody").total == queues.get_backlog("none").total == 0
    with patch.object(
        RedisConnection, "pipeline", autospec=True, side_effect=RedisConnection.pipeline
    ) as sent:
        assert queues.get_backlog("jobs", "bolt").total == 1
    assert sent.call_count == 1


def test_a_backlog_is_empty_after_its_jobs_were_deleted(app, queues, every_state, redis):
    Client(app).delete(
        JobSelector(tenant="acme", states=["scheduled", "throttled", "paused", "waiting"])
    )
    assert (queues.get_backlog("jobs", "acme").total, queues.get_backlog("jobs").total) == (0, 1)
    assert not redis.client.keys("*scheduled_counts")


def test_a_tenants_backlog_counts_debounced_jobs_and_batches_of_etas(
    app, queues, make_worker, send
):
    @app.task(name="index", shared=False)
    @debounce(60)
    def index(name):
        pass

    worker = make_worker(strategies_fair_share=True)
    send("a a b", task="index", tenant="acme")
    send("a " * 10, tenant="acme", countdown=600)
    worker.drain()
    assert queues.get_backlog("jobs", "acme") == Backlog(queued=0, scheduled=12)


@pytest.mark.parametrize("tenant", ["acme", "Zoë & Co", 7, uuid.UUID(int=7)])
def test_a_tenants_backlog_needs_no_worker(app, queues, send, tenant):
    app.conf.strategies_fair_share = True
    send("a b", tenant=tenant)
    send(str(tenant).split()[0], tenant="other")
    assert queues.get_backlog("jobs", tenant) == Backlog(queued=2, scheduled=0)


def test_a_tenants_backlog_reads_a_bounded_number_of_new_messages(queues, redis, send):
    send("a", tenant="acme")
    redis.client.lpush("jobs", *redis.client.lrange("jobs", 0, -1) * 2999)
    backlog = queues.get_backlog("jobs", "acme")
    assert backlog.queued + backlog.unclassified == queues.get_backlog("jobs").total == 3000
    assert backlog.queued <= 1024


def test_an_empty_name_does_not_stand_for_all_tenants(queues):
    with pytest.raises(ValueError, match="a tenant must not be empty"):
        queues.get_backlog("jobs", "")


def test_job_states_name_every_state(queues, every_state):
    ids = [state.value for state in JobState]
    expected = {**{each: JobState(each) for each in ids}, "new": JobState.WAITING, "gone": None}
    assert get_states(queues, [*ids, "new", "gone"]) == expected
    assert get_states(queues, [*expected, "other"], queue="jobs", tenant="acme") == {
        **expected,
        "other": None,
    }
    assert get_states(queues, []) == {}


def test_a_named_queue_with_jobs_is_found_without_its_binding(app, queues, send, redis):
    send("a", task_id="a")
    redis.client.rename("jobs", "elsewhere")
    assert get_states(queues, ["a"], queue="elsewhere") == {"a": JobState.WAITING}


def test_job_states_refuse_what_would_report_every_job_as_missing(queues, send):
    send("a", task_id="a")
    with pytest.raises(TypeError, match="list of ids"):
        get_states(queues, "a-task-id")
    with pytest.raises(StrategiesError, match="unknown queue jbos"):
        get_states(queues, ["a"], queue="jbos")
    with pytest.raises(TimeoutError):
        get_states(queues, ["a"], timeout=0)


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(
    "settings",
    [{}, {"strategies_fair_share": True}, {"strategies_single_active_consumer": ["jobs"]}],
    ids=["plain", "fair share", "ordered"],
)
@pytest.mark.slow
def test_a_job_that_never_ends_is_never_missing(
    app, queues, make_worker, clock, monkeypatch, settings, seed
):
    """Before each command of the search, the worker or an operator takes a few steps."""
    rng = random.Random(seed)
    monkeypatch.setattr(browse, "MAX_BATCH_SIZE", 3)

    @app.task(name="forever", shared=False, bind=True, max_retries=None)
    @limit(rate="8/s", burst=8)
    def again(task):
        raise task.retry(countdown=rng.choice([0, 0, 0.2, 1]))

    worker = make_worker(**settings)
    ids = [uuid.UUID(int=1), *(f"job-{number}" for number in range(11))]
    for task_id in ids:
        again.apply_async(task_id=task_id, countdown=0.3, headers={"fair_key": rng.choice("ab")})

    def disturb():
        for step in rng.choices(["fetch", "sidecar", "wait", "operate"], [12, 3, 3, 0.1], k=2):
            if step == "fetch":
                worker.step()
            elif step == "sidecar":
                worker.run_sidecar()
            elif step == "wait":
                clock.advance(0.2)
            else:
                Client(app).run_now(JobSelector(queue="jobs", states=["scheduled"]))

    queues.get_backlog("jobs")
    connection = queues._stores[os.getpid()].connection
    pipeline = connection.pipeline
    monkeypatch.setattr(
        connection, "pipeline", lambda *commands: (disturb(), pipeline(*commands))[1]
    )
    for _ in range(3):
        states = get_states(queues, ids, queue="jobs", timeout=3600)
        assert [task_id for task_id, state in states.items() if state is None] == []


def test_jobs_that_are_scheduled_behind_a_search_are_found(queues, make_worker, send, monkeypatch):
    worker, get_kombu_lists = make_worker(), queries.get_kombu_lists
    for name in "abcd":
        send(name, task_id=name, countdown=None if name == "d" else 600)

    def fetch_and_read(*args):
        monkeypatch.undo()
        worker.step()  # Schedules the first three.
        return get_kombu_lists(*args)

    monkeypatch.setattr(queries, "get_kombu_lists", fetch_and_read)
    states = get_states(queues, list("abcd"), queue="jobs")
    assert [state.value for state in states.values()] == [
        "scheduled",
        "scheduled",
        "scheduled",
        "waiting",
    ]


def test_a_job_that_an_operator_moves_behind_a_search_is_found(app, queues, send, monkeypatch):
    send("a", "later", task_id="moved")
    send("b", "jobs")
    iter_list, moves = browse.MessageReader.iter_list, ["jobs"]

    def read_and_move(*args):
        yield from iter_list(*args)
        if moves:
            Client(app).move(JobSelector(queue="later"), moves.pop())

    monkeypatch.setattr(browse.MessageReader, "iter_list", read_and_move)
    assert get_states(queues, ["moved"]) == {"moved": JobState.WAITING}


def test_a_queue_that_only_a_producer_knows_is_found_among_many_keys(
    app, queues, redis, send, monkeypatch
):
    send("a", "elsewhere", task_id="a")
    del app.amqp.queues["elsewhere"]
    monkeypatch.setattr("celery_strategies.admin.collect.read.MAX_SCANNED_KEYS", 0)
    assert get_states(queues, ["a"], timeout=3600) == {"a": JobState.WAITING}


def test_a_search_of_a_known_queue_does_not_scan_all_keys(queues, send, monkeypatch):
    send("a", task_id="a")
    monkeypatch.delattr(queries, "scan_keys")
    assert queues.get_position("a", queue="jobs") == 1
    assert get_states(queues, ["gone"], queue="jobs") == {"gone": None}


def test_a_job_that_a_stock_worker_holds_is_found_whatever_its_routing_key(app, queues):
    feeds = Queue("feeds", Exchange("tasks", "topic"), "feed.#")
    app.conf.task_queues = [feeds]
    app.send_task("work", task_id="a", queue="feeds", routing_key="feed.import")
    with app.connection_for_read() as connection:
        assert feeds(connection.default_channel).get()
        assert get_states(queues, ["a"], queue="feeds") == {"a": JobState.RUNNING}


@pytest.mark.parametrize("interruption", [SoftTimeLimitExceeded, KeyboardInterrupt])
def test_an_interruption_reaches_the_caller_and_leaves_no_reply_behind(queues, send, interruption):
    send("a")
    queues.get_backlog("jobs")
    connection = queues._stores[os.getpid()].connection
    with (
        patch.object(connection, "_read_reply", side_effect=interruption),
        pytest.raises(interruption),
    ):
        queues.get_backlog("other")
    assert connection._pending_replies == 0
    assert queues.get_backlog("jobs").total == 1


def test_a_search_writes_nothing(queues, redis, send):
    send("a")
    get_states(queues, ["gone"], timeout=30)
    assert redis.client.keys("strategies:*") == []


@pytest.mark.parametrize("classified_jobs", [0, 3, 6], ids=["new", "half classified", "classified"])
def test_a_position_counts_only_the_jobs_of_its_tenant(queues, make_worker, send, classified_jobs):
    worker = make_worker(strategies_fair_share=True)
    jobs = [("b1", 0), ("a3", 3), ("a1", 0), ("b2", 0), ("a4", 3), ("a2", 0)]
    for number, (name, priority) in enumerate(jobs, 1):
        send(name, tenant=name[0], task_id=name, priority=priority)
        if number == classified_jobs:
            worker.run_sidecar()
    assert {name: queues.get_position(name) for name, _ in jobs} == {
        name: int(name[1]) for name, _ in jobs
    }
    assert queues.get_position("a2", queue="jobs", tenant="a") == 2
    assert queues.get_position("a2", tenant="b") is None


def test_without_tenants_a_position_counts_all_jobs(queues, send):
    for name in "abc":
        send(name, task_id=name)
    assert [queues.get_position(name) for name in "abcd"] == [1, 2, 3, None]


def test_only_a_queued_job_has_a_position(queues, every_state):
    assert [queues.get_position(name) for name in ("running", "scheduled", "failed")] == [None] * 3


def test_a_child_process_has_its_own_connection(queues, redis, monkeypatch):
    queues.get_backlog("jobs")
    before = redis.client.info()["total_connections_received"]
    queues.get_backlog("jobs")
    assert redis.client.info()["total_connections_received"] == before
    with monkeypatch.context() as child:
        child.setattr("celery_strategies.admin.client.os", type("Child", (), {"getpid": lambda: 0}))
        queues.get_backlog("jobs")
        queues.close()
    assert redis.client.info()["total_connections_received"] > before


def test_a_connection_that_redis_has_closed_is_replaced(app, queues, start_redis):
    server = start_redis()
    app.conf.broker_url = server.url
    queues.get_backlog("jobs")
    server.client.client_kill_filter(_type="normal", skipme=True)
    assert queues.get_backlog("jobs").total == 0
    server.stop()
    with pytest.raises(StrategiesError, match="Redis is unreachable"):
        queues.get_backlog("jobs")


@pytest.mark.slow
def test_queue_state_needs_no_package_of_the_dashboard():
    code = "from celery_strategies import Client; import sys; print('flask' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"
