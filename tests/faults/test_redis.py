"""Workers go on by themselves, whatever happens to Redis. Nothing is lost, and nothing runs twice."""

from __future__ import annotations

import re
import signal
import time
from contextlib import suppress

import pytest
from redis.exceptions import ResponseError

from tests.faults.conftest import repeated, wait_until_done
from tests.support.project import make_app
from tests.support.waiting import wait_until


@pytest.fixture
def answers(app):
    """Whether a worker answers remote control."""

    def ping(worker, app):
        with suppress(*app.connection().connection_errors):  # The test's own was lost, too.
            return app.control.ping([worker.name], timeout=0.5)

    return lambda worker, app=app: wait_until(
        lambda: ping(worker, app), f"{worker.name} answers", timeout=40
    )


@pytest.fixture
def jobs(send, log):
    """Send some jobs that take a moment, and tell whether each has run once."""

    class Jobs:
        sent = 0

        def send(self, count=20):
            names = [f"j{n}" for n in range(self.sent, self.sent + count)]
            send(" ".join(names), "jobs", "late", 0.02)
            self.sent += count

        def wait(self):
            entries = log.wait(2 * self.sent)
            assert not repeated(entries)

    return Jobs()


# It goes away


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "asyncio"])
def test_restarts_of_redis_neither_lose_nor_repeat_a_job(broker, start_worker, jobs, answers, pool):
    worker = start_worker(pool=pool, slots=1 if pool == "solo" else 3)
    for signum in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
        jobs.send()
        broker.restart(signum)
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    answers(worker)


def test_a_task_that_asks_for_another_try_while_redis_is_away_gets_it(
    app, broker, start_worker, log
):
    start_worker(project="tests.faults.project")
    app.send_task("timed", ("a", 0.5, 1), queue="jobs")
    log.wait(1)
    broker.stop()
    time.sleep(3)  # Celery would have given up.
    broker.start()
    assert [entry.split()[:2] for entry in log.wait(4)[2:]] == [["a+1", "begins"], ["a", "ends"]]


def test_a_redis_that_has_lost_everything_learns_again_what_its_workers_read(
    app, start_redis, start_worker, send, log, answers
):
    broker = start_redis(keep=False)
    app.conf.update(broker_url=broker.url, strategies_fair_share=True)
    worker = start_worker()
    send("long", "jobs", "late", 1)
    log.wait(1)
    broker.restart()
    send("w0 w1", tenant="whale")
    send("m0", tenant="minnow")
    assert log.wait(5) == ["long", "long done", "w0", "m0", "w1"]
    wait_until_done(broker)
    answers(worker)


def test_a_redis_that_loads_its_data_for_long_is_waited_for(
    app, start_redis, start_worker, jobs, answers
):
    broker = start_redis(
        "--key-load-delay", "5000", "--loading-process-events-interval-bytes", "1024"
    )
    app.conf.broker_url = broker.url
    broker.client.mset({f"key {n}": "x" * 100 for n in range(300)})
    broker.client.bgrewriteaof()  # Only keys of such a file are loaded slowly.
    wait_until(lambda: not broker.client.info("persistence")["aof_rewrite_in_progress"])
    worker = start_worker(slots=2)
    jobs.send()
    broker.restart()
    assert float(re.findall(r"DB loaded from [^:]*: ([\d.]+)", broker.log())[-1]) > 1
    jobs.wait()
    answers(worker)


# It falls silent


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_redis_that_stands_still_is_waited_for(broker, start_worker, jobs, answers, pool):
    worker = start_worker(pool=pool, slots=1 if pool == "solo" else 3)
    jobs.send()
    broker.process.send_signal(signal.SIGSTOP)
    time.sleep(7)  # All have given up their connections. What they sent is still read, late.
    broker.process.send_signal(signal.SIGCONT)
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    answers(worker)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_connections_that_fall_silent_are_replaced(
    broker, proxy, start_worker, jobs, answers, pool
):
    worker = start_worker(pool=pool, slots=3, broker_url=proxy.url)
    jobs.send()
    proxy.silence()
    jobs.send()
    jobs.wait()
    wait_until_done(broker)
    answers(worker)


def test_connections_that_are_closed_are_replaced_and_do_not_add_up(
    broker, start_worker, jobs, answers
):
    worker = start_worker(slots=3)
    answers(worker)

    def connections():
        return broker.client.info("clients")["connected_clients"]

    before = connections()
    for _ in range(10):
        jobs.send(5)
        for kind in ("normal", "pubsub"):
            broker.client.execute_command("CLIENT", "KILL", "TYPE", kind, "SKIPME", "yes")
        time.sleep(0.5)
    jobs.wait()
    answers(worker)
    wait_until(lambda: connections() <= before + 1, "no connection is left over")


# It refuses


def test_a_full_redis_is_drained(broker, start_worker, jobs, log):
    start_worker(slots=2)
    jobs.send(200)
    used = broker.client.info("memory")["used_memory"]
    broker.client.config_set("maxmemory", used // 2)
    with pytest.raises(ResponseError, match="maxmemory"):
        broker.client.set("one more", 1)
    jobs.wait()
    wait_until_done(broker)


def test_a_key_in_the_place_of_a_queue_is_named_once(redis, start_worker, send, log, command):
    problem = "the key jobs is a string, not a list: rename or delete it"
    redis.client.set("jobs", "somebody's")
    worker = start_worker(slots=3)
    wait_until(lambda: f"Cannot fetch jobs: {problem}" in worker.log(), "it says what is wrong")
    assert command("status", exit_code=1) == f"Error: Redis refuses: {problem}\n"
    redis.client.delete("jobs")
    send("a b c")
    assert len(log.wait(3)) == 3
    assert worker.log().count("Cannot fetch jobs") == 1


def test_a_key_in_the_place_of_kombus_loses_no_job(redis, start_worker, send, log):
    redis.client.set("unacked", "somebody's")
    send("a b c")
    worker = start_worker()
    wait_until(lambda: "the key unacked is a string" in worker.log(), "it says what is wrong")
    redis.client.delete("unacked")
    assert log.wait(3) == ["a", "b", "c"]


def test_scripts_that_redis_has_forgotten_are_loaded_again(broker, start_worker, jobs):
    start_worker(slots=2)
    for _ in range(5):
        jobs.send(5)
        broker.client.script_flush()
    jobs.wait()


def test_after_a_fail_over_that_lost_the_last_writes_no_job_is_repeated(
    broker, proxy, start_redis, start_worker, send, log, answers
):
    new = start_redis()
    new.client.replicaof("127.0.0.1", broker.port)
    wait_until(lambda: new.client.info("replication")["master_link_status"] == "up")
    worker = start_worker(slots=2, broker_url=proxy.url)
    send("a b", "jobs", "late", 0.5)
    log.wait(2)
    wait_until(lambda: new.client.hlen("unacked") == 2, "the replica knows what runs")
    new.client.replicaof("NO", "ONE")
    log.wait(4)
    wait_until_done(broker)  # What the new primary does not know.

    proxy.server_port = new.port
    broker.client.replicaof("127.0.0.1", new.port)
    with make_app(log.server.url, {"broker_url": new.url}) as app:
        app.tasks["late"].delay("c")
        assert log.wait(6)[4:] == ["c", "c done"]
        wait_until_done(new)

        # Sentinel does that, too. Whoever only listens has seen nothing until then.
        for kind in ("normal", "pubsub"):
            broker.client.execute_command("CLIENT", "KILL", "TYPE", kind)
        answers(worker, app)
