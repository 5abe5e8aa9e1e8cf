"""A worker that reconnects, or that Redis refuses for a while, carries on exactly as before."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import psutil
import pytest
from redis import ConnectionError as RedisConnectionError

from tests.support.stored import get_failure_reasons
from tests.support.waiting import wait_until
from tests.system.faults.conftest import wait_until_done
from tests.worker.servers.test_servers import sentinel  # noqa: F401  # A fixture.

# ruff: noqa: F811  # Arguments are named after the imported fixtures.

PROJECT = "tests.system.faults.project"


def reconnect(server, worker):
    """Close all connections of a worker, and wait until Celery's consumer is back."""
    wait_until(lambda: server.client.client_list("pubsub"), "remote control has subscribed")
    before = worker.log().count("Connected to redis")
    for kind in ("normal", "pubsub"):
        server.client.client_kill_filter(_type=kind, skipme=True)
    wait_until(lambda: worker.log().count("Connected to redis") > before, "the worker reconnects")


def get_cpu_seconds(worker):
    return sum(sum(psutil.Process(pid).cpu_times()[:2]) for pid in worker.processes())


@pytest.mark.parametrize("pool", ["prefork", "eventlet"])
def test_an_idle_worker_resumes_after_redis_restarts_five_times(
    broker, start_worker, send, log, pool
):
    worker = start_worker(pool=pool, needs_wakeup=True)
    for _ in range(5):
        broker.restart()
    worker.wait_for_ping()
    for count in range(1, 6):
        send("a")
        log.wait(count)


def test_reconnects_neither_cancel_a_job_nor_change_the_slots_threads_and_processes(
    app, redis, broker, start_worker, log
):
    worker = start_worker(
        slots=2, project=PROJECT, worker_cancel_long_running_tasks_on_connection_loss=True
    )
    app.send_task("gated", ("a",), ignore_result=True)
    log.wait(1)
    worker.wait_for_ping()

    def count_threads():
        return {pid: psutil.Process(pid).num_threads() for pid in worker.processes()}

    reconnect(broker, worker)  # By now the sidecar has started its threads.
    worker.wait_for_ping()
    before = count_threads()
    for _ in range(4):
        reconnect(broker, worker)
    worker.wait_for_ping()
    wait_until(lambda: count_threads() == before, "no thread or process is added or lost")
    assert len(wait_until(app.control.ping, "the worker answers")) == 1

    for name in "bc":
        app.send_task("gated", (name,), ignore_result=True)
    assert log.wait(2) == ["a", "b"]
    assert broker.client.llen("jobs") == 1
    redis.client.set("gate", 1)
    wait_until_done(broker)
    assert sorted(log.read()) == ["a", "a done", "b", "b done", "c", "c done"]


def test_added_and_cancelled_queues_and_their_ranks_survive_a_reconnect(
    app, redis, broker, start_worker, send, log
):
    worker = start_worker("first,jobs,gone", project=PROJECT, strategies_ranks={"first": 1})
    options = {"destination": [worker.name], "reply": True, "timeout": 10}
    inspect = app.control.inspect([worker.name], timeout=10)

    def wait_for_queues(count):
        """Wait for the commands to take effect. Celery replies first, and then runs them in any order."""
        wait_until(lambda: len(inspect.active_queues()[worker.name]) == count, f"{count} queues")

    for queue in ("first", "gone"):
        assert app.control.cancel_consumer(queue, **options)
    wait_for_queues(1)
    for queue in ("added", "first"):
        assert app.control.add_consumer(queue, **options)
    wait_for_queues(3)
    app.send_task("gated", ("busy",), ignore_result=True)
    log.wait(1)
    reconnect(broker, worker)
    worker.wait_for_ping()
    for queue in ("gone", "added", "jobs", "first"):
        send(queue, queue)
    redis.client.set("gate", 1)
    assert log.wait(5)[2:] == ["first", "jobs", "added"]
    assert broker.client.llen("gone") == 1


def test_short_timeouts_on_both_sides_make_a_worker_neither_spin_nor_stop(
    app, start_redis, start_worker, send, log
):
    """One slot is busy and the other idle, while Redis closes every connection that is idle for a second."""
    broker = start_redis("--timeout", "1")
    app.conf.update(broker_url=broker.url, broker_transport_options={"socket_timeout": 1})
    worker = start_worker(slots=2)
    send("long", "jobs", "late", 6)
    log.wait(1)
    cpu_before = get_cpu_seconds(worker)
    connections_before = broker.client.info("stats")["total_connections_received"]
    assert log.wait(2) == ["long", "long done"]
    assert get_cpu_seconds(worker) - cpu_before < 2
    stats = broker.client.info("stats")
    assert stats["total_connections_received"] - connections_before < 20
    assert "Connection to broker lost" not in worker.log()
    send("next")
    assert log.wait(3)[2:] == ["next"]
    wait_until_done(broker)
    worker.wait_for_ping()


@pytest.mark.parametrize("error", ["MISCONF", "NOAUTH", "NOREPLICAS"])
def test_jobs_resume_once_redis_stops_replying_with_an_error(
    app, redis, broker, start_worker, log, error
):
    client = broker.client
    worker = start_worker(project=PROJECT)
    for name in "ab":
        app.send_task("gated", (name,), ignore_result=True)
    log.wait(1)
    if error == "MISCONF":
        (broker.folder / "dump.rdb").mkdir()  # Saving fails.
        client.config_set("save", "3600 1")
        client.bgsave()
        wait_until(lambda: client.info("persistence")["rdb_last_bgsave_status"] == "err")
        setting = "save", ""
    elif error == "NOAUTH":
        client.config_set("requirepass", "secret")
        client.client_kill_filter(_type="normal", skipme=True)
        setting = "requirepass", ""
    else:
        client.config_set("min-replicas-to-write", 1)
        setting = "min-replicas-to-write", 0
    redis.client.set("gate", 1)
    assert log.wait(2) == ["a", "a done"]
    wait_until(lambda: "Cannot " in worker.log(), "the error is logged")
    if error == "MISCONF":
        # Redis also refuses the PING that checks the connection for remote control.
        worker.wait_for_line("Cannot connect to")
    client.config_set(*setting)
    assert log.wait(4)[2:] == ["b", "b done"]
    wait_until_done(broker)
    worker.wait_for_ping()


@pytest.mark.parametrize("need", ["result", "next step", "new child"])
def test_a_slot_pauses_while_it_cannot_open_a_connection_and_then_loses_nothing(
    app, broker, proxy, start_worker, send, log, need
):
    """As in a DNS outage, the open connections still work."""
    worker = start_worker(
        broker_url=proxy.url,
        result_backend=proxy.url,
        strategies_lease=4,
        worker_max_tasks_per_child=3 if need == "new child" else None,
    )
    wait_until(lambda: broker.client.info("clients")["tracking_clients"], "the sidecar watches")
    send("before")
    log.wait(1)
    [worker_id] = broker.client.zrange("strategies:workers", 0, -1)
    get_lease_end = partial(broker.client.zscore, "strategies:workers", worker_id)

    proxy.refuse()
    send("plain")  # It needs only the connection over which its slot fetches.
    first, second = (app.tasks["work"].si(name) for name in ("first", "second"))
    if need == "next step":
        (first | second).delay()
    else:
        first.delay()
        if need == "result":
            app.tasks["add"].apply_async((1, 2), task_id="sum")
        second.delay()
    assert log.wait(3) == ["before", "plain", "first"]
    if need != "new child":
        worker.wait_for_line("Cannot store a result or publish a task")
    send("behind")
    lease_end = get_lease_end()
    wait_until(lambda: get_lease_end() > lease_end + 4000, "a whole lease has passed")
    assert log.read() == ["before", "plain", "first"]

    proxy.redirect(broker.port)
    log.wait(5)
    wait_until_done(broker)
    assert sorted(log.read()[3:]) == ["behind", "second"]
    assert broker.client.exists("celery-task-meta-sum") == (need == "result")
    assert not get_failure_reasons(broker)
    assert "lost its lease" not in worker.log()
    worker.wait_for_ping()


def test_a_running_job_ends_once_after_a_manual_sentinel_failover(
    sentinel, app, redis, start_worker, send, log
):
    primary, watcher = sentinel
    app.conf.strategies_sentinel_pause = True
    worker = start_worker(project=PROJECT)
    app.send_task("gated", ("running",), ignore_result=True)
    log.wait(1)
    wait_until(lambda: watcher.client.sentinel_slaves("jobs"), "Sentinel knows the replica")
    wait_until(lambda: watcher.client.client_list("pubsub"), "the sidecar listens")
    before = {each["id"] for each in primary.client.client_list("normal")}
    watcher.client.sentinel_failover("jobs")
    wait_until(lambda: "+switch-master" in watcher.log(), "the replica has taken over")

    def are_disconnected():
        with suppress(RedisConnectionError):  # This client is disconnected too.
            return before.isdisjoint(each["id"] for each in primary.client.client_list())

    wait_until(are_disconnected, "the old primary's clients are disconnected")
    redis.client.set("gate", 1)
    send("next")
    assert log.wait(3) == ["running", "running done", "next"]
    worker.wait_for_ping()
    inspect = app.control.inspect([worker.name], timeout=10)
    wait_until(lambda: inspect.active() == {worker.name: []}, "no job is active")


def test_by_default_a_worker_follows_a_manual_failover_without_pausing_other_clients(
    sentinel, start_worker, send, log
):
    primary, watcher = sentinel
    start_worker(project=PROJECT)
    wait_until(lambda: watcher.client.sentinel_slaves("jobs"), "Sentinel knows the replica")
    watcher.client.sentinel_failover("jobs")
    wait_until(lambda: "Connecting to " in primary.log(), "the old primary is a replica", 60)
    send("next")
    assert log.wait(1) == ["next"]
    assert not watcher.client.client_list("pubsub")
    primary.client.connection_pool.disconnect()  # Sentinel has closed the connection.
    assert "cmdstat_client|pause" not in primary.client.info("commandstats")
