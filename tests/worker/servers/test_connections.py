"""A worker opens the documented number of Redis connections."""

from __future__ import annotations

import os
import signal
from contextlib import closing

import pytest
from celery import chain, chord

from tests.support.proxy import Proxy
from tests.support.records import get_records
from tests.support.waiting import wait_until

#: Connections of a worker without gossip and with an explicit lease, not counting its slots.
BASE_CONNECTIONS = 6
#: What a worker with slots in its main process has when idle, once it has answered remote control.
IDLE_CONNECTIONS = BASE_CONNECTIONS + 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "slots", "connections"),
    [
        ("prefork", 3, BASE_CONNECTIONS + 3),
        ("solo", 1, BASE_CONNECTIONS + 1),
        ("threads", 100, BASE_CONNECTIONS + 1),
        ("gevent", 1000, BASE_CONNECTIONS + 1),
        # These jobs raise, so a thread asks Redis whether they were cancelled.
        ("asyncio", 100, BASE_CONNECTIONS + 2),
    ],
)
@pytest.mark.parametrize("events", [(), ("-E",)], ids=["quiet", "events"])
def test_connection_count_matches_the_documentation(
    start_redis, app, send, start_worker, pool, slots, connections, events
):
    # On the shared server, clients of earlier tests could connect or disconnect during the count.
    redis = start_redis(keep=False)
    app.conf.broker_url = redis.url
    app.conf.result_backend = None  # The backend would open its own connections.
    jobs = " ".join(map(str, range(min(slots, 32))))
    send(jobs, "jobs", "add", 1)  # Now the producer is connected.
    others = len(redis.client.client_list())
    connections += 1  # With the default lease, the sidecar has a subscription.
    worker = start_worker(  # Without the ping.
        "jobs", *events, pool=pool, slots=slots, wait=False, strategies_lease=None
    )
    worker.wait_for_line(" ready.")
    send(jobs, "jobs", "add", 1)
    wait_until(lambda: not redis.client.keys("jobs*") and not get_records(redis, "running"))

    def count_opened(min_age=0):
        return sum(int(client["age"]) >= min_age for client in redis.client.client_list()) - others

    # The sidecar starts last, and briefly opens an extra connection, so wait for the lasting ones.
    wait_until(lambda: count_opened(min_age=2) >= connections, f"{connections} connections")
    wait_until(lambda: count_opened() == connections, "the main process has closed its idle one")
    worker.wait_for_ping()
    wait_until(lambda: count_opened() <= connections + 1, "a reply has added at most one")
    worker.close()
    wait_until(lambda: count_opened() == 0, "all of them were the worker's")


@pytest.fixture
def broker(start_redis, app):
    """A server that only the worker and this test use. Tasks write their log to another."""
    server = start_redis(keep=False)
    app.conf.broker_url = app.conf.result_backend = server.url
    return server


@pytest.fixture
def distant_url(broker):
    """The broker behind a delay, at which one connection is too few for a backlog."""
    with closing(Proxy(lambda: broker.port)) as proxy:
        proxy.latency = 0.005
        proxy.set_mode("slow")
        yield proxy.url


def publish(app, task, count):
    """Publish jobs without keeping a connection."""
    with app.connection_for_write() as connection:
        for number in range(count):
            app.send_task(task, (str(number),), connection=connection, ignore_result=False)
    app.backend.result_consumer.stop()
    app.backend.client.connection_pool.disconnect()


def count_connections(server):
    return len(server.client.client_list()) - 1


@pytest.mark.parametrize(("pool", "expected"), [("gevent", 3), ("threads", 3), ("asyncio", 2)])
def test_slots_grow_to_max_connections(app, broker, distant_url, start_worker, log, pool, expected):
    options = {"broker_url": distant_url, "broker_transport_options": {"max_connections": 3}}
    start_worker(pool=pool, slots=30, result_backend=None, **options)
    publish(app, "work", 400)
    counts = []

    def count_and_check():
        counts.append(count_connections(broker))
        return len(log.read()) == 400

    wait_until(count_and_check, "all jobs have run", 60)
    # The others are constant by now, so the slots' spare ones are those that go away.
    busy = counts[-1]
    wait_until(lambda: count_connections(broker) == busy - expected + 1, "the spare ones close")
    assert busy - expected + 1 <= IDLE_CONNECTIONS


@pytest.mark.parametrize("pool", ["gevent", "threads", "asyncio"])
def test_a_worker_goes_on_when_redis_takes_no_more_clients(
    app, broker, distant_url, start_worker, log, pool
):
    worker = start_worker(pool=pool, slots=30, broker_url=distant_url, result_backend=None)
    wait_until(lambda: broker.client.info("clients")["tracking_clients"], "the sidecar watches")
    with app.connection_for_write() as connection:
        for number in range(100):
            app.send_task("work", (str(number),), queue="held", connection=connection)
    broker.client.config_set("maxclients", 1)
    broker.client.rename("held", "jobs")
    assert sorted(map(int, log.wait(100, 60))) == list(range(100))
    [line] = (each for each in worker.log().splitlines() if "WARNING/" in each and "Cannot" in each)
    assert "max number of clients reached. The slots go on with the 1" in line
    assert "lost its lease" not in worker.log()


def test_busy_slots_make_room_for_a_sidecar_that_redis_refuses(
    app, broker, distant_url, start_worker, log
):
    publish(app, "work", 3000)
    # A pool that is still growing would give up the connections that it is opening, and so make room by itself.
    app.conf.broker_transport_options = {"max_connections": 10}
    worker = start_worker(pool="threads", slots=30, broker_url=distant_url, result_backend=None)
    table = worker.open_table()

    def count_used_by_slots():
        return sum(
            each["cmd"] in ("fcall", "evalsha", "hdel") for each in broker.client.client_list()
        )

    # The sidecar and the main process run scripts too.
    wait_until(lambda: table.worker.heartbeat_at and count_used_by_slots() >= 10, "growth")
    wait_until(lambda: len(log.read()) > 500, "the pool is at its limit")
    # The sidecar's own two places are not enough for it to come back.
    broker.client.config_set("maxclients", count_connections(broker) - 3)
    [sidecar] = set(worker.processes()) - {worker.process.pid}
    os.kill(sidecar, signal.SIGKILL)
    wait_until(lambda: table.worker.connect_failed_at, "the new sidecar is refused")
    refused_at = table.worker.connect_failed_at
    wait_until(lambda: table.worker.heartbeat_at > refused_at, "it renews the lease")
    assert len(log.read()) < 3000
    assert "lost its lease" not in worker.log()


def send_chains(app, count):
    """Publish jobs that each store a result and publish another job."""
    work = app.tasks["work"]
    for number in range(count):
        steps = (work.si(f"{step}{number}", 0.1).set(ignore_result=False) for step in "ab")
        chain(*steps).apply_async()


def test_a_child_that_stores_results_and_publishes_has_three_connections(
    app, broker, start_worker, log
):
    send_chains(app, 20)
    others = count_connections(broker)
    start_worker(slots=3, wait=False)
    log.wait(40, 60)
    wait_until(lambda: count_connections(broker) - others == BASE_CONNECTIONS + 3 * 3)


@pytest.mark.parametrize(("pool", "spare"), [("prefork", 0), ("threads", 3), ("gevent", 3)])
def test_jobs_store_results_and_publish_at_the_limit_of_connections(
    app, broker, start_worker, log, pool, spare
):
    start_worker(pool=pool, slots=6)
    send_chains(app, 1)
    log.wait(2)
    broker.client.config_set("maxclients", len(broker.client.client_list()) + spare)
    send_chains(app, 12)
    expected = [f"{step}{number}" for step in "ab" for number in (0, *range(12))]
    assert sorted(log.wait(26, 60)) == sorted(expected)
    assert broker.client.info("stats")["rejected_connections"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent"])
def test_jobs_go_on_after_a_nat_has_forgotten_the_idle_connections(
    app, broker, start_worker, log, pool
):
    with closing(Proxy(lambda: broker.port)) as proxy:
        project = "tests.worker.servers.idle_project"
        start_worker(pool=pool, project=project, broker_url=proxy.url, result_backend=proxy.url)
        send_chains(app, 1)
        log.wait(2)
        wait_until(lambda: len(broker.client.keys("celery-task-meta-*")) == 2)

        def are_idle():
            clients = broker.client.client_list()
            return all(
                int(client["idle"]) > 1 for client in clients if client["cmd"] in ("exec", "lpush")
            )

        wait_until(are_idle)
        proxy.blackhole()
        send_chains(app, 1)
        assert log.wait(4, 40) == ["a0", "b0"] * 2


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_chord_counts_every_member_at_the_limit_of_connections(
    app, broker, start_worker, log, pool
):
    start_worker(pool=pool, slots=10, task_ignore_result=False)
    work = app.tasks["work"]
    members = [work.si("member", 0.01).set(queue="held", ignore_result=False) for _ in range(100)]
    chord(members, work.si("body")).apply_async()
    broker.client.config_set("maxclients", len(broker.client.client_list()) + 3)
    broker.client.rename("held", "jobs")
    assert log.wait(101, 60) == ["member"] * 100 + ["body"]


@pytest.mark.parametrize(("pool", "slots"), [("prefork", 2), ("prefork", 4), ("threads", 4)])
def test_other_jobs_go_on_while_one_is_refused_a_connection(
    app, broker, start_worker, send, log, pool, slots
):
    worker = start_worker(pool=pool, slots=slots, task_ignore_result=False)

    def count_results():
        return len(broker.client.keys("celery-task-meta-*"))

    send("warm " * slots, "jobs", "work", 2, ignore_result=False)
    wait_until(lambda: count_results() == slots, "each slot has stored a result")
    # As if other clients took every connection that the worker closes.
    broker.client.config_set("maxclients", 1)
    send_chains(app, 1)
    worker.wait_for_line("The slot keeps the job")
    send("later " * 20, ignore_result=False)
    assert log.wait(slots + 21).count("later") == 20
