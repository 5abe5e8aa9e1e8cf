"""Workers recover from Redis failures without losing or repeating jobs."""

from __future__ import annotations

import re
import signal
import time

import pytest
from redis.exceptions import ResponseError

from tests.support.project import make_app
from tests.support.stored import get_unacked
from tests.support.waiting import wait_until
from tests.system.faults.conftest import find_duplicates, wait_until_done


@pytest.fixture
def jobs(send, log):
    """Publish short jobs, and check that each one runs exactly once."""

    class Jobs:
        sent = 0

        def send(self, count=20):
            names = [f"j{n}" for n in range(self.sent, self.sent + count)]
            send(" ".join(names), "jobs", "late", 0.02)
            self.sent += count

        def wait(self):
            entries = log.wait(2 * self.sent)
            assert not find_duplicates(entries)

    return Jobs()


# Outages


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "asyncio"])
def test_restarts_of_redis_neither_lose_nor_repeat_a_job(broker, start_worker, jobs, pool):
    worker = start_worker(pool=pool, slots=1 if pool == "solo" else 3)
    for signum in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        jobs.send()
        broker.restart(signum)
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    worker.wait_for_ping()


def test_retry_during_a_redis_outage_is_not_lost(app, broker, start_worker, log):
    start_worker(project="tests.system.faults.project")
    app.send_task("timed", ("a", 0.5, 1), queue="jobs")
    log.wait(1)
    broker.stop()
    time.sleep(3)  # Longer than Celery's default publish retries.
    broker.start()
    assert [entry.split()[:2] for entry in log.wait(4)[2:]] == [["a+1", "begins"], ["a", "ends"]]


def test_worker_registers_again_after_redis_loses_its_data(
    app, start_redis, start_worker, send, log
):
    broker = start_redis(keep=False)
    app.conf.update(broker_url=broker.url, strategies_fair_share=True)
    worker = start_worker(project="tests.system.faults.project")
    app.send_task("gated", ("long", 1), ignore_result=True)
    log.wait(1)
    broker.restart()
    send("w0 w1", tenant="whale")
    send("m0", tenant="minnow")
    log.server.client.set("gate", 1)
    assert log.wait(5) == ["long", "long done", "w0", "m0", "w1"]
    wait_until_done(broker)
    worker.wait_for_ping()


def test_worker_waits_while_redis_loads_its_data(app, start_redis, start_worker, jobs):
    broker = start_redis(
        "--key-load-delay", "5000", "--loading-process-events-interval-bytes", "1024"
    )
    app.conf.broker_url = broker.url
    broker.client.mset({f"key {n}": "x" * 100 for n in range(300)})
    broker.client.bgrewriteaof()  # The load delay applies only to a rewritten file.
    wait_until(lambda: not broker.client.info("persistence")["aof_rewrite_in_progress"])
    worker = start_worker(slots=2)
    jobs.send()
    broker.restart()
    assert float(re.findall(r"DB loaded from [^:]*: ([\d.]+)", broker.log())[-1]) > 1
    jobs.wait()
    worker.wait_for_ping()


# Unresponsive servers and broken connections


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_worker_waits_for_a_frozen_redis(broker, start_worker, jobs, pool):
    worker = start_worker(pool=pool, slots=1 if pool == "solo" else 3)
    jobs.send()
    broker.process.send_signal(signal.SIGSTOP)
    time.sleep(
        7
    )  # Every connection times out. Redis still executes the pending commands afterwards.
    broker.process.send_signal(signal.SIGCONT)
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    worker.wait_for_ping()


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_unresponsive_connections_are_replaced(broker, proxy, start_worker, jobs, pool):
    worker = start_worker(pool=pool, slots=3, broker_url=proxy.url)
    jobs.send()
    proxy.blackhole()
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    worker.wait_for_ping()


def test_a_solo_worker_fetches_once_more_after_a_job(broker, start_worker, jobs):
    """That repeats an ack that a failover has lost. In the other pools, the mixin's loop does the same."""
    start_worker(pool="solo", slots=1)
    jobs.send()
    jobs.wait()
    [key] = broker.client.keys("strategies:worker:*")
    time.sleep(2)  # The wakeups of the start and of the jobs are over.
    last_call = broker.client.hget(key, "0:call_number")
    wait_until(lambda: broker.client.hget(key, "0:call_number") != last_call, "a fetch", 20)


def test_closed_connections_are_replaced_without_leaking(broker, start_worker, jobs):
    worker = start_worker(slots=3)

    def count_connections():
        return broker.client.info("clients")["connected_clients"]

    def have_all_slots_fetched():
        [key] = broker.client.keys("strategies:worker:*")
        return all(broker.client.hexists(key, f"{slot}:call_number") for slot in range(3))

    # The main process answers a ping before the three slots and the sidecar have connected.
    wait_until(have_all_slots_fetched, "the slots are connected")
    wait_until(
        lambda: broker.client.info("clients")["tracking_clients"], "the sidecar is connected"
    )
    before = count_connections()
    for _ in range(10):
        jobs.send(5)
        for kind in ("normal", "pubsub"):
            broker.client.execute_command("CLIENT", "KILL", "TYPE", kind, "SKIPME", "yes")
        time.sleep(0.5)
    jobs.wait()
    worker.wait_for_ping()
    wait_until(lambda: count_connections() <= before + 1, "no connection is left over")


# Error replies


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_worker_starts_on_a_full_redis_and_drains_it(broker, start_worker, jobs, pool):
    """From 7.4.9 on, a full Redis also refuses the worker's subscription to remote control."""
    jobs.send(200)
    used = broker.client.info("memory")["used_memory"]
    broker.client.config_set("maxmemory", used // 2)
    with pytest.raises(ResponseError, match="maxmemory"):
        broker.client.set("one more", 1)
    worker = start_worker(pool=pool, slots=2, wait=False)  # A full Redis takes no reply to a ping.
    jobs.wait()
    wait_until_done(broker)
    broker.client.config_set("maxmemory", 0)
    worker.wait_for_ping()
    assert not re.search("Connection to broker lost|lost its connection|Traceback", worker.log())


@pytest.mark.parametrize(
    ("refuse", "accept"),
    [
        ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
        ("REPLICAOF 127.0.0.1 1", "REPLICAOF NO ONE"),
    ],
)
def test_a_worker_survives_reconnecting_to_a_server_that_refuses_writes(
    refuse, accept, app, broker, start_worker, send, log
):
    worker = start_worker()
    broker.client.execute_command(*refuse.split())
    broker.client.client_kill_filter(_type="pubsub")
    if "maxmemory" in refuse:
        worker.wait_for_line("Connected to", 2)
    else:
        wait_until(lambda: "Trying to reconnect" in worker.log(), "Redis has refused a declaration")
    broker.client.execute_command(*accept.split())
    worker.wait_for_ping()
    send("a")
    assert log.wait(1) == ["a"]


def test_queue_key_of_the_wrong_type_is_logged_once(redis, start_worker, send, log, command):
    problem = "the key jobs is a string, not a list: rename or delete it"
    redis.client.set("jobs", "unrelated")
    worker = start_worker(slots=3)
    wait_until(lambda: f"Cannot fetch jobs: {problem}" in worker.log(), "the error is logged")
    assert command("status", exit_code=1) == f"Error: Redis refused a command: {problem}\n"
    redis.client.delete("jobs")
    send("a b c")
    assert len(log.wait(3)) == 3
    assert worker.log().count("Cannot fetch jobs") == 1


@pytest.mark.parametrize("key", ["unacked", "strategies:records", "strategies:messages"])
def test_a_key_for_held_jobs_of_the_wrong_type_loses_no_job(redis, start_worker, send, log, key):
    redis.client.set(key, "unrelated")
    send("a b c")
    start_worker()
    assert log.wait(3) == ["a", "b", "c"]


def test_scripts_are_reloaded_after_script_flush(broker, start_worker, jobs):
    start_worker(slots=2)
    for _ in range(5):
        jobs.send(5)
        broker.client.script_flush()
    jobs.wait()


def test_failover_that_loses_acknowledgements_repeats_no_job(
    app, broker, proxy, start_redis, start_worker, log
):
    new = start_redis()
    new.client.replicaof("127.0.0.1", broker.port)
    wait_until(lambda: new.client.info("replication")["master_link_status"] == "up")
    worker = start_worker(slots=2, broker_url=proxy.url, project="tests.system.faults.project")
    for name in "ab":
        app.send_task("gated", (name,), ignore_result=True)
    log.wait(2)
    wait_until(lambda: len(get_unacked(new.client)) == 2, "the reservations are replicated")
    new.client.replicaof("NO", "ONE")
    log.server.client.set("gate", 1)
    log.wait(4)
    wait_until_done(broker)  # The new primary misses these acknowledgements.

    proxy.redirect(new.port)
    broker.client.replicaof("127.0.0.1", new.port)
    with make_app(log.server.url, {"broker_url": new.url}) as new_app:
        new_app.tasks["late"].delay("c")
        assert log.wait(6)[4:] == ["c", "c done"]
        wait_until_done(new)

        # Disconnect the clients, as Sentinel does. Subscribers would not notice the failover otherwise.
        for kind in ("normal", "pubsub"):
            broker.client.execute_command("CLIENT", "KILL", "TYPE", kind)
        wait_until(lambda: new_app.control.ping([worker.name]), "the worker answers", timeout=40)
