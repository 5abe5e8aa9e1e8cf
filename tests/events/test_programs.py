"""Programs without Celery: StrategyConsumerMixin."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest
from kombu import Connection

from celery_strategies import ImproperlyConfigured
from tests.events.program import Program
from tests.support.waiting import wait_until
from tests.support.worker import ROOT


@pytest.fixture
def publish(redis):
    """Publish messages as any Kombu program does: ``publish("a", "a1 a2", "reject")``."""
    with Connection(redis.url) as connection:
        producer = connection.Producer()

        def publish(queue, names, what="ack", **options):
            for name in names.split():
                producer.publish([name, what], routing_key=queue, **options)

        yield publish


@pytest.fixture
def start_program(redis):
    """Start a program in a process of its own."""
    processes = []

    def start(url=redis.url, **attributes):
        command = [sys.executable, "-m", "tests.events.program", url, json.dumps(attributes)]
        processes.append(subprocess.Popen(command, cwd=ROOT))
        return processes[-1]

    yield start
    for process in processes:
        process.kill()
        process.wait()


def is_settled(redis):
    return not redis.client.exists("a", "b", "unacked", "unacked_index")


def test_a_program_reads_by_strategy_and_rank_and_ends_when_told(
    redis, publish, start_program, log
):
    publish("a", "1 2 3")
    publish("b", "1")
    program = start_program(strategy="round_robin", ranks={"b": 1})
    assert log.wait(4) == ["b:1", "a:1", "a:2", "a:3"]
    wait_until(lambda: is_settled(redis), "all are acknowledged")
    program.terminate()
    assert program.wait(5) == 0


def test_a_message_is_acknowledged_rejected_or_delivered_again(redis, publish, start_program, log):
    publish("a", "1", "reject")
    publish("a", "2", "requeue")
    publish("a", "3", "forget")
    publish("a", "4", "ack")
    start_program()
    assert log.wait(6) == ["a:1", "a:2", "a:3", "a:4", "a:2", "a:3"]
    wait_until(lambda: is_settled(redis), "nothing is left")


def test_tenants_take_turns(publish, start_program, log):
    for number, tenant in enumerate("xxyy"):
        publish("a", str(number), headers={"fair_key": tenant})
    start_program(fair_share=True)
    assert log.wait(4) == ["a:0", "a:2", "a:1", "a:3"]


def test_a_consumer_without_acknowledgements_gets_each_message_once(
    redis, publish, start_program, log
):
    publish("a", "1 2", "forget")
    start_program(no_ack=True)
    assert log.wait(2) == ["a:1", "a:2"]
    wait_until(lambda: is_settled(redis), "nothing comes again")


def test_a_message_outlives_the_connection_over_which_it_came(redis, publish, start_program, log):
    publish("a", "1", "work")
    start_program()
    log.wait(1)
    redis.client.client_kill_filter(_type="normal", skipme=True)
    publish("a", "2")
    assert log.wait(2) == ["a:1", "a:2"]
    wait_until(lambda: is_settled(redis), "both are acknowledged")


def test_a_program_ends_when_told_also_without_redis(start_redis, start_program):
    server = start_redis()
    program = start_program(server.url)
    wait_until(lambda: server.client.exists("strategies:workers"), "it works")
    server.stop()
    program.terminate()
    assert program.wait(30) == 0


def test_a_program_that_waits_for_redis_ends_when_told():
    class Told(Program):
        def on_connection_error(self, exc, interval):
            self.should_stop = True
            super().on_connection_error(exc, interval)

    Told("redis://127.0.0.1:1/0").run()  # It returns.


def test_the_message_of_a_killed_program_goes_to_another(redis, publish, start_program, log):
    publish("a", "1", "sleep")
    program = start_program()
    log.wait(1)
    program.send_signal(signal.SIGKILL)
    start_program()
    assert log.wait(2) == ["a:1", "a:1"]


def test_what_no_callback_can_handle_becomes_a_dead_letter(redis, publish, start_program, log):
    publish("a", "1", "fail")
    publish("a", "2", serializer="pickle")  # Nobody accepts that without being asked to.
    publish("a", "3")
    start_program(max_deliveries=2)
    wait_until(lambda: redis.client.xlen("strategies:{a}:dead") == 2, "two dead letters")
    # Others go first when a callback has failed.
    assert log.read() == ["a:1", "a:3", "a:1"]


def test_a_program_goes_on_after_a_restart_of_redis(start_redis, start_program):
    server = start_redis()
    start_program(server.url)
    for name in ("1", "2"):
        with Connection(server.url) as connection:
            connection.Producer().publish([name, "ack"], routing_key="a")
        wait_until(lambda name=name: f"a:{name}" in server.client.lrange("log", 0, -1), name)
        server.restart()


def test_a_wrong_program_does_not_start():
    program = Program("redis://127.0.0.1:1/0", strategy="fastest")
    with pytest.raises(ImproperlyConfigured, match="strategies_strategy = 'fastest': must be one"):
        program.run()
    program.connection = Connection("memory://")
    with pytest.raises(ImproperlyConfigured, match="Redis only"):
        program.run()
