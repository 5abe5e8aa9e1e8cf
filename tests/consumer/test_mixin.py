"""StrategyConsumerMixin in Kombu programs that do not use Celery."""

from __future__ import annotations

import json
import os
import signal
import sys

import pytest
from kombu import Connection, Exchange, Queue
from kombu.exceptions import OperationalError

from celery_strategies import ImproperlyConfigured
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.broker.models import RequeueReason
from celery_strategies.broker.store import Store
from celery_strategies.testing.in_process import ContextWithoutSidecar
from tests.consumer.program import Program
from tests.support.processes import ProcessTree
from tests.support.stored import get_failure_reasons, get_unacked
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import ROOT, save_coverage


@pytest.fixture
def publish(redis):
    """Publish messages as any Kombu program does: ``publish("a", "a1 a2", "reject")``."""
    with Connection(redis.url) as connection:
        producer = connection.Producer()

        def publish(queue, names, action="ack", **options):
            for name in names.split():
                producer.publish([name, action], routing_key=queue, **options)

        yield publish


@pytest.fixture
def start_program(redis, tmp_path):
    """Start a program in a subprocess. Its sidecar is killed too, or it would report into the next test's Redis."""
    trees = []

    def start(url=redis.url, **attributes):
        command = [sys.executable, "-m", "tests.consumer.program", url, json.dumps(attributes)]
        trees.append(ProcessTree(command, tmp_path / "programs.log", os.environ, cwd=ROOT))
        return trees[-1].process

    yield start
    save_coverage(lambda: [tree.process.pid for tree in trees if tree.process.poll() is None])
    for tree in trees:
        tree.close()


@pytest.fixture
def run_program(redis, monkeypatch):
    """Run a program in this process, without a sidecar, until a fetch finds nothing."""
    monkeypatch.setattr("celery_strategies.consumer.mixin.WorkerContext", ContextWithoutSidecar)

    class DrainingProgram(Program):
        def consume_one(self):
            self.should_stop = not super().consume_one()
            return True

    return lambda **attributes: DrainingProgram(redis.url, **attributes).run()


def is_drained(redis):
    return not get_unacked(redis.client, "a", "b")


def test_consumes_by_strategy_and_rank_and_stops_on_sigterm(redis, publish, start_program, log):
    publish("a", "1 2 3")
    publish("b", "1")
    program = start_program(strategy="round_robin", ranks={"b": 1})
    assert log.wait(4) == ["b:1", "a:1", "a:2", "a:3"]
    wait_until(lambda: is_drained(redis), "all are acknowledged")
    program.terminate()
    assert wait_for_exit(program, 5) == 0


def test_an_excluded_queue_ignores_the_tenants_of_its_messages(publish, run_program, log):
    for queue in "ab":
        publish(queue, "1 2", headers={"fair_key": "acme"})
        publish(queue, "3", headers={"fair_key": "bolt"})
    run_program(fair_share=True, fair_share_exclude=["b"])
    assert log.read() == ["a:1", "a:3", "a:2", "b:1", "b:2", "b:3"]


def test_messages_can_be_acknowledged_rejected_or_requeued(redis, publish, run_program, log):
    publish("a", "1", "reject")
    publish("a", "2", "requeue")
    publish("a", "3", "ignore")
    publish("a", "4", "ack")
    run_program()
    assert log.read() == ["a:1", "a:2", "a:3", "a:4", "a:2", "a:3"]
    assert is_drained(redis), "nothing is left"


@pytest.mark.parametrize(
    ("action", "no_ack"), [("reject", False), ("ack and fail", False), ("fail", True)]
)
@pytest.mark.parametrize("stops", [True, False])
def test_a_sequence_can_stop_at_a_failed_message(
    redis, publish, run_program, log, action, no_ack, stops
):
    publish("a", "1", action, headers={"group_key": "x"})
    publish("a", "2", headers={"group_key": "x"})
    publish("a", "3", action)
    run_program(group_mode="fifo", stop_at_failure=["a"] * stops, no_ack=no_ack)
    assert sorted(log.read()) == (["a:1", "a:3"] if stops else ["a:1", "a:2", "a:3"])
    assert redis.client.zcard("strategies:{a}:failed") == stops


def test_tenants_take_turns(publish, run_program, log):
    for number, tenant in enumerate("xxyy"):
        publish("a", str(number), headers={"fair_key": tenant})
    run_program(fair_share=True)
    assert log.read() == ["a:0", "a:2", "a:1", "a:3"]


def test_false_turns_fair_share_off(publish, run_program, log):
    for number, tenant in enumerate("xxyy"):
        publish("a", str(number), headers={"fair_key": tenant})
    run_program(fair_share=False)
    assert log.read() == ["a:0", "a:1", "a:2", "a:3"]


def test_no_ack_consumer_receives_each_message_once(redis, publish, run_program, log):
    publish("a", "1 2", "ignore")
    run_program(no_ack=True)
    assert log.read() == ["a:1", "a:2"]
    assert is_drained(redis), "nothing is requeued"


@pytest.mark.slow
def test_message_can_be_acknowledged_after_a_reconnect(redis, publish, start_program, log):
    publish("a", "1", "work")
    start_program()
    log.wait(1)
    redis.client.client_kill_filter(_type="normal", skipme=True)
    publish("a", "2")
    assert log.wait(2) == ["a:1", "a:2"]
    wait_until(lambda: is_drained(redis), "both are acknowledged")


@pytest.mark.slow
def test_stops_on_sigterm_while_redis_is_down(start_redis, start_program):
    server = start_redis()
    program = start_program(server.url)
    wait_until(lambda: server.client.exists("strategies:workers"), "the consumer is registered")
    server.stop()
    program.terminate()
    assert wait_for_exit(program) == 0


def test_should_stop_interrupts_the_initial_connection_attempts():
    class StopOnError(Program):
        def on_connection_error(self, exc, interval):
            self.should_stop = True
            super().on_connection_error(exc, interval)

    StopOnError("redis://127.0.0.1:1/0").run()  # Must return instead of retrying forever.


@pytest.mark.slow
def test_message_of_a_killed_consumer_is_redelivered(redis, publish, start_program, log):
    publish("a", "1", "sleep")
    program = start_program()
    log.wait(1)
    program.send_signal(signal.SIGKILL)
    start_program()
    assert log.wait(2) == ["a:1", "a:1"]


def test_unprocessable_messages_become_failed_jobs(redis, publish, run_program, log):
    publish("a", "1", "fail")
    publish("a", "2", serializer="pickle")  # Kombu rejects pickle by default.
    publish("a", "3")
    run_program(max_deliveries=2)
    assert redis.client.zcard("strategies:{a}:failed") == 2, "two failed jobs"
    # A message whose callback raised goes to the back of the queue.
    assert log.read() == ["a:1", "a:3", "a:1"]


@pytest.mark.slow
def test_resumes_after_a_redis_restart(start_redis, start_program):
    server = start_redis()
    start_program(server.url)
    for name in ("1", "2"):
        with Connection(server.url) as connection:
            connection.Producer().publish([name, "ack"], routing_key="a")
        wait_until(lambda name=name: f"a:{name}" in server.client.lrange("log", 0, -1), name)
        server.restart()


def test_invalid_configuration_prevents_startup():
    program = Program("redis://127.0.0.1:1/0", strategy="fastest")
    with pytest.raises(ImproperlyConfigured, match="strategies_strategy = 'fastest': must be one"):
        program.run()
    program.connection = Connection("memory://")
    with pytest.raises(ImproperlyConfigured, match="Redis only"):
        program.run()


def test_a_message_stays_acknowledged_if_its_callback_then_raises(redis, publish, run_program, log):
    publish("a", "1", "ack and fail")
    publish("a", "2")
    run_program()
    assert is_drained(redis), "nothing is requeued"
    assert log.read() == ["a:1", "a:2"]


def test_a_message_that_is_not_kombus_becomes_a_failed_job(redis, publish, run_program, log):
    redis.client.lpush("a", json.dumps({"properties": {}}))
    publish("a", "1")
    run_program()
    assert log.read() == ["a:1"]
    assert get_failure_reasons(redis, "a") == ["not a Kombu message: KeyError('body')"]


def test_a_fanout_exchange_is_refused(redis):
    class Listener(Program):
        def get_consumers(self, consumer, channel):
            return [consumer([Queue("news", Exchange("news", "fanout"))])]

    with pytest.raises(ImproperlyConfigured, match="exchange type of queue 'news' = 'fanout'"):
        Listener(redis.url).run()


def test_run_raises_once_the_connection_attempts_are_used_up():
    with pytest.raises(OperationalError):
        Program("redis://127.0.0.1:1/0", connect_max_retries=1).run()


def test_a_program_that_is_stopped_before_it_runs_takes_no_message(redis, publish):
    publish("a", "1")
    program = Program(redis.url)
    program.should_stop = True
    program.run()
    assert redis.client.llen("a") == 1


@pytest.mark.parametrize("action", ["ack", "reject"])
def test_settling_a_message_after_its_callback_does_not_affect_the_next_one(redis, publish, action):
    class Late(Program):
        previous = None

        def handle_a(self, body, message):
            if self.previous:
                getattr(self.previous, action)()
                self.should_stop = True
            self.previous = message

    publish("a", "1 2")
    Late(redis.url).run()
    # Neither message was settled in its own callback, so both were requeued.
    assert redis.client.llen("a") == 2


def test_a_failed_job_is_kept_after_it_has_been_reported(redis, publish, start_program):
    publish("a", "1", serializer="pickle")
    start_program()
    wait_until(lambda: redis.client.zcard("strategies:{a}:failed"), "a failed job")
    wait_until(lambda: not redis.client.exists("strategies:{a}:unreported"), "it is reported")
    assert redis.client.zcard("strategies:{a}:failed") == 1


def test_without_acks_a_message_is_not_handled_once_the_lease_is_lost(
    redis, publish, run_program, log, monkeypatch
):
    def lose_lease_and_ack(store, tag, ack_early=Store.ack_early):
        store.requeue(tag, RequeueReason.NOT_STARTED)  # As another worker's recovery would.
        monkeypatch.setattr(Store, "ack_early", ack_early)
        return ack_early(store, tag)

    monkeypatch.setattr(Store, "ack_early", lose_lease_and_ack)
    publish("a", "1")
    run_program(no_ack=True)
    assert log.read() == ["a:1"]
    assert is_drained(redis)


@pytest.mark.parametrize(
    "strategy",
    [lambda self, queues: reversed(queues), staticmethod(reversed)],
    ids=["method", "static method"],
)
def test_a_program_can_define_its_own_strategy(publish, run_program, log, monkeypatch, strategy):
    monkeypatch.setattr(Program, "strategy", strategy, raising=False)
    publish("a", "1 2")
    publish("b", "1")
    run_program()
    assert log.read() == ["b:1", "a:1", "a:2"]


def test_a_programs_messages_count_as_usage_of_their_tenants(app, publish, run_program, clock):
    publish("a", "a1 a2", headers={"fair_key": "acme"}, sent_at=clock.time() - 4)
    publish("a", "a3", "reject", headers={"fair_key": "bolt"})
    run_program(fair_share=True)
    with connect(app) as store:
        usage = collect_snapshot(app, store).queues["a"].usage.tenants
    figures = {name: (each.starts, each.failures, each.p50_wait) for name, each in usage.items()}
    assert figures == {"acme": (2, 0, 4), "bolt": (1, 1, None)}


@pytest.mark.parametrize("no_ack", [False, True])
def test_a_stopping_program_waits_for_redis_to_confirm_its_last_message(
    start_redis, monkeypatch, caplog, no_ack
):
    server = start_redis()
    monkeypatch.setattr("celery_strategies.consumer.mixin.WorkerContext", ContextWithoutSidecar)

    class StoppingProgram(Program):
        def handle(self, queue, body, message):
            self.should_stop = True
            self._slot.sleep = self.wait_for_redis
            server.stop()
            if not no_ack:
                message.ack()

        def wait_for_redis(self, _):
            if server.process.poll() is not None:
                server.start()

    with Connection(server.url) as connection:
        connection.Producer().publish("body", routing_key="a")
    StoppingProgram(server.url, no_ack=no_ack, lease=60).run()
    assert "the end of a message of queue a. Trying for up to 60 s" in caplog.text
    assert server.client.keys("strategies:worker*") == []
    assert is_drained(server)
    assert get_failure_reasons(server, "a") == []


def test_a_program_that_stops_hands_its_backlog_back(redis, publish, log, monkeypatch):
    monkeypatch.setattr("celery_strategies.consumer.mixin.WorkerContext", ContextWithoutSidecar)

    class StoppingProgram(Program):
        def handle(self, queue, body, message):
            super().handle(queue, body, message)
            self.should_stop = True

    publish("a", "a1 a2 a3", headers={"fair_key": "acme"})
    StoppingProgram(redis.url, strategies_fair_share=True).run()
    with Connection(redis.url) as connection:
        names = [connection.default_channel.basic_get("a", no_ack=True).payload[0] for _ in "23"]
    assert (log.read(), names) == (["a:a1"], ["a2", "a3"])
