"""Neither a timeout that this package has set nor a planned failover makes a second copy of a job."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from types import SimpleNamespace
from unittest.mock import MagicMock, patch

import pytest
from celery import Celery
from celery.utils.collections import LimitedSet
from celery.worker.consumer import Mingle
from kombu.transport.redis import Channel
from redis import Connection, RedisError, ResponseError
from redis import ConnectionError as RedisConnectionError

from celery_strategies.broker import sentinel as sentinel_module
from celery_strategies.broker import stalls
from celery_strategies.broker.connect import Broker, split_failover_list
from celery_strategies.broker.sentinel import FailoverWatcher, SentinelView
from celery_strategies.broker.stalls import DefaultTimeout, PatientConnection, make_patient
from celery_strategies.execution import overrides, publishers
from celery_strategies.execution.current import call_as_current, running_deliveries
from tests.faults.proxy import Proxy
from tests.support.waiting import wait_until


@pytest.fixture
def probes(monkeypatch):
    """Shorten the default timeout, and return the result of each check on a silent server."""
    monkeypatch.setitem(overrides.DEFAULT_TRANSPORT_OPTIONS, "socket_timeout", DefaultTimeout(0.2))
    monkeypatch.setitem(overrides.DEFAULT_TRANSPORT_OPTIONS, "health_check_interval", 0)
    monkeypatch.setitem(overrides.DEFAULT_TRANSPORT_OPTIONS, "socket_connect_timeout", 60)
    results, probe = [], PatientConnection._find_responsive_server

    def record(connection):
        results.append(result := probe(connection))
        return result

    monkeypatch.setattr(PatientConnection, "_find_responsive_server", record)
    return results


@pytest.mark.parametrize("size", [1, 20_000_000], ids=["small", "more than the socket buffers"])
def test_a_publish_waits_for_a_stalled_server(start_redis, probes, size):
    server = start_redis()
    app = Celery(broker=server.url, set_as_current=False)
    with (
        overrides.override_app(app),
        ThreadPoolExecutor(2) as threads,
        app.connection_for_write() as first,
        app.connection_for_write() as second,
    ):
        for connection in (first, second):
            app.send_task("work", connection=connection)
        probes.clear()
        server.process.send_signal(signal.SIGSTOP)
        try:
            sent = [
                threads.submit(app.send_task, "work", ["x" * size], connection=first),
                threads.submit(app.send_task, "work", connection=second),
            ]
            wait_until(lambda: probes.count(None) >= 3, "the timeout has passed three times")
        finally:
            server.process.send_signal(signal.SIGCONT)
        for each in sent:
            each.result()
    assert server.client.llen("celery") == 4


def test_a_publish_leaves_a_silent_connection_to_a_server_that_answers(start_redis, probes):
    server = start_redis()
    with closing(Proxy(server.port)) as proxy:
        app = Celery(broker=proxy.url, set_as_current=False)
        with overrides.override_app(app), app.connection_for_write() as connection:
            app.send_task("work", connection=connection)
            proxy.blackhole()
            app.send_task("work", connection=connection)
    assert server.client.llen("celery") == 2


def test_the_first_publish_of_a_connection_waits_for_a_stalled_server(start_redis, probes):
    server = start_redis()
    app = Celery(broker=server.url, set_as_current=False)
    with (
        overrides.override_app(app),
        ThreadPoolExecutor(1) as threads,
        app.connection_for_write() as connection,
    ):
        server.process.send_signal(signal.SIGSTOP)
        try:
            sent = threads.submit(app.send_task, "work", connection=connection, retry=False)
            wait_until(
                lambda: sent.done() or len(probes) >= 3, "the timeout has passed three times"
            )
        finally:
            server.process.send_signal(signal.SIGCONT)
        sent.result()
    assert probes[:3] == [None] * 3
    assert server.client.llen("celery") == 1


def test_a_publish_leaves_a_silent_server_once_the_worker_has(start_redis, probes):
    first, second = start_redis(), start_redis()
    app = Celery(broker=f"{first.url};{second.url}", set_as_current=False)
    app.conf.broker_connection_timeout = 600
    selection = SimpleNamespace(server_index=0)
    broker = Broker(split_failover_list(app.connection_for_read()), selection)
    with (
        overrides.override_app(app),
        stalls.follow_failovers(broker),
        ThreadPoolExecutor(1) as threads,
        app.connection_for_write() as connection,
    ):
        app.send_task("work", connection=connection)
        probes.clear()
        first.process.send_signal(signal.SIGSTOP)
        try:
            sent = threads.submit(app.send_task, "work", connection=connection)
            wait_until(lambda: len(probes) >= 3, "the timeout has passed three times")
            assert not sent.done()
            selection.server_index = 1
            wait_until(sent.done, "the publish has ended")
        finally:
            first.process.send_signal(signal.SIGCONT)
        sent.result()
    assert second.client.llen("celery") == 1


def test_a_publish_waits_if_the_worker_uses_another_address_of_the_stalled_server(
    start_redis, probes
):
    server = start_redis()
    with closing(Proxy(server.port)) as proxy:
        app = Celery(broker=f"{server.url};{proxy.url}", set_as_current=False)
        selection = SimpleNamespace(server_index=0)
        broker = Broker(split_failover_list(app.connection_for_read()), selection)
        with (
            overrides.override_app(app),
            stalls.follow_failovers(broker),
            ThreadPoolExecutor(1) as threads,
            app.connection_for_write() as connection,
        ):
            app.send_task("work", connection=connection)
            server.process.send_signal(signal.SIGSTOP)
            try:
                probes.clear()
                selection.server_index = 1
                sent = threads.submit(app.send_task, "work", connection=connection, retry=False)
                wait_until(
                    lambda: sent.done() or len(probes) >= 3, "the timeout has passed three times"
                )
            finally:
                server.process.send_signal(signal.SIGCONT)
            sent.result()
    assert server.client.llen("celery") == 2


def publish_with_kombu(app, connection):
    connection.Producer().publish({}, routing_key="raw", retry=True)


def publish_to_simple_queue(app, connection):
    connection.SimpleQueue("raw").put({})


def broadcast(app, connection):
    app.control.broadcast("enable_events", connection=connection)


@pytest.mark.parametrize("publish", [publish_with_kombu, publish_to_simple_queue, broadcast])
def test_a_publish_outside_a_job_waits_for_a_stalled_server(start_redis, probes, publish):
    server = start_redis()
    app = Celery(broker=server.url, set_as_current=False)
    with (
        patch.dict(running_deliveries, clear=True),
        overrides.override_app(app),
        ThreadPoolExecutor(1) as threads,
        app.connection_for_write() as connection,
    ):
        server.process.send_signal(signal.SIGSTOP)
        try:
            sent = threads.submit(publish, app, connection)
            wait_until(
                lambda: sent.done() or len(probes) >= 3, "the timeout has passed three times"
            )
        finally:
            server.process.send_signal(signal.SIGCONT)
        sent.result()
    assert probes[:3] == [None] * 3
    assert server.client.llen("raw") == (publish is not broadcast)


def test_the_messages_of_celerys_own_loop_do_not_wait(start_redis, probes, monkeypatch):
    app = Celery(broker=start_redis().url, set_as_current=False)
    waits = []
    for name in ("_put", "_put_fanout"):
        monkeypatch.setattr(
            Channel, name, lambda *_, **__: waits.append(PatientConnection.is_publishing())
        )
    monkeypatch.setitem(overrides.DEFAULT_TRANSPORT_OPTIONS, "socket_timeout", DefaultTimeout(60))
    with (
        patch.dict(running_deliveries, clear=True),
        overrides.override_app(app),
        app.connection_for_write() as connection,
    ):
        events = app.events.Dispatcher(connection, buffer_group={"task"})
        events.send("worker-heartbeat")
        events.send("task-received")
        events.flush()
        mailbox = app.control.mailbox(connection)
        mailbox.reply_queue(connection.default_channel).declare()
        node = mailbox.Node("worker", channel=connection.default_channel)
        node.reply({}, mailbox.reply_exchange.name, mailbox.oid, "ticket")
        controller = SimpleNamespace(state=SimpleNamespace(revoked=LimitedSet()))
        consumer = SimpleNamespace(
            app=app, connection=connection, controller=controller, hostname="worker"
        )
        Mingle(consumer).send_hello(consumer)
        broadcast(app, connection)
    assert waits == [False, False, False, False, True]


@pytest.mark.parametrize(
    ("is_publishing", "options", "seconds", "attempts"),
    [
        (True, {}, 5, 26),
        (True, {}, 0, 1),
        (True, {"socket_connect_timeout": 5}, 5, 1),
        (False, {}, 5, 1),
    ],
    ids=["silent", "refused", "the app's own timeout", "not publishing"],
)
def test_a_publish_tries_to_connect_for_as_long_as_without_a_timeout(
    monkeypatch, is_publishing, options, seconds, attempts
):
    durations = []

    class Unreachable(Connection):
        def connect(self):
            durations.append(seconds)
            raise RedisConnectionError

    monkeypatch.setattr(stalls, "time", SimpleNamespace(monotonic=lambda: sum(durations)))
    monkeypatch.setattr(PatientConnection, "is_publishing", lambda: is_publishing)
    with pytest.raises(RedisConnectionError):
        make_patient(Unreachable)(socket_timeout=DefaultTimeout(5), **options).connect()
    assert len(durations) == attempts


def test_a_thread_that_a_job_may_have_started_waits_but_the_main_thread_does_not(monkeypatch):
    # Pytest may run this test in another thread than the main one.
    main = threading.current_thread()
    view = SimpleNamespace(get_native_id=threading.get_native_id, main_thread=lambda: main)
    monkeypatch.setattr(publishers, "threading", view)
    is_publishing = publishers.is_publishing
    started, finished = threading.Event(), threading.Event()
    with patch.dict(running_deliveries, clear=True), ThreadPoolExecutor(2) as threads:
        assert not threads.submit(is_publishing).result()
        threads.submit(call_as_current, object(), lambda: started.set() or finished.wait())
        try:
            started.wait()
            assert threads.submit(is_publishing).result()
            assert not is_publishing()
        finally:
            finished.set()


def test_a_publish_waits_while_writes_are_paused(start_redis, probes):
    server = start_redis()
    app = Celery(broker=server.url, set_as_current=False)
    with (
        overrides.override_app(app),
        ThreadPoolExecutor(1) as threads,
        app.connection_for_write() as connection,
    ):
        app.send_task("work", connection=connection)
        server.client.client_pause(600_000, all=False)
        probes.clear()
        try:
            sent = threads.submit(app.send_task, "work", connection=connection)
            wait_until(lambda: len(probes) >= 3, "the timeout has passed three times")
            assert not any(probes)
        finally:
            server.client.client_unpause()
        sent.result()
    assert server.client.llen("celery") == 2


def test_a_server_that_refuses_the_check_counts_as_answering(start_redis):
    server = start_redis()
    server.client.execute_command("ACL", "SETUSER", "default", "-publish")
    connection = make_patient(Connection)(host="127.0.0.1", port=server.port)
    assert connection._find_responsive_server() == ("127.0.0.1", server.port)


@pytest.mark.parametrize("cut", [4, 7, 14, 28, 55, 110])
def test_a_publish_waits_for_the_retransmission_after_a_network_cut(monkeypatch, cut):
    # Linux first retransmits after about 0.2 s, and then doubles the delay.
    reply_at = next(at for n in count() if (at := 0.21 * (2**n - 1)) > cut)

    class CutConnection(PatientConnection):
        socket_timeout, now = 5, 0

        def can_read(self, timeout):
            self.now += timeout + 0.001
            return self.now >= reply_at

        def _find_responsive_server(self):
            answers_at = next(at for n in count() if (at := self.now + 2**n - 1) > cut)
            is_in_time = answers_at < self.now + self.socket_timeout
            self.now = min(answers_at, self.now + self.socket_timeout)
            return (None, None) if is_in_time else None

    connection = CutConnection()
    monkeypatch.setattr(stalls, "time", SimpleNamespace(monotonic=lambda: connection.now))
    connection._wait_while_stalled()


@pytest.fixture
def watcher():
    """Return a watcher of two Sentinels that do not exist."""
    app = Celery(broker="sentinel://127.0.0.1:1;sentinel://127.0.0.1:2", set_as_current=False)
    app.conf.broker_transport_options = {"master_name": "jobs"}
    return FailoverWatcher(Broker(split_failover_list(app.connection_for_read())))


@pytest.mark.parametrize("ending", ["replaced", "aborted", "stuck"])
def test_the_old_primary_is_paused_until_the_sentinels_agree(
    start_redis, watcher, monkeypatch, ending
):
    server = start_redis()
    old, new = ("127.0.0.1", server.port), ("127.0.0.1", 1)
    views = [SentinelView(old, True), SentinelView(old, False)]
    if ending == "replaced":
        views += [SentinelView(new, False), SentinelView(old, False)]
        views += [SentinelView(new, False)] * 2
    elif ending == "aborted":
        views += [SentinelView(old, False)] * 2
    monkeypatch.setattr(watcher, "_ask", lambda _: views.pop(0))
    monkeypatch.setattr(sentinel_module, "PAUSE_MS", 600_000)
    monkeypatch.setattr(sentinel_module, "PROMOTION_TIMEOUT", -1 if ending == "stuck" else 600)
    monkeypatch.setattr(sentinel_module, "SOCKET_TIMEOUT", 60)
    producer = Connection(host="127.0.0.1", port=server.port, socket_timeout=60)
    producer.connect()
    watcher.hand_over(old)
    assert views == []
    if ending == "replaced":
        with pytest.raises(RedisError):
            producer.read_response()
    else:
        producer.send_command("LPUSH", "jobs", "message")
        wait_until(lambda: server.client.info()["blocked_clients"] == 1, "the write waits")
    producer.disconnect()


@pytest.mark.parametrize("flags", ["master", "master,failover_in_progress"])
def test_a_failover_that_began_before_the_subscription_is_handled(watcher, monkeypatch, flags):
    sentinel = MagicMock()
    sentinel.sentinel_master.return_value = {"flags": flags, "ip": "127.0.0.1", "port": 3}
    sentinel.pubsub().__enter__().get_message.side_effect = ResponseError  # Ends the loop.
    monkeypatch.setattr(watcher, "hand_over", (handed_over := []).append)
    watcher.watch(sentinel)
    assert handed_over == ([] if flags == "master" else [("127.0.0.1", 3)])


def test_a_primary_that_refuses_the_pause_is_logged(start_redis, watcher, monkeypatch, caplog):
    monkeypatch.setattr(sentinel_module, "SOCKET_TIMEOUT", 60)
    server = start_redis()
    server.client.execute_command("ACL", "SETUSER", "default", "-client")
    watcher.hand_over(("127.0.0.1", server.port))
    assert "Cannot stop the writes to the old primary" in caplog.text


def test_a_sentinel_that_refuses_the_subscription_is_logged(start_redis, watcher, caplog):
    server = start_redis()
    server.client.execute_command("ACL", "SETUSER", "default", "-subscribe")
    watcher.watch(server.client)
    assert "Cannot stop the writes to the old primary" in caplog.text


def test_a_repeated_call_copies_a_broadcast_message_once(start_redis, monkeypatch):
    server = start_redis()
    app = Celery(broker=server.url, set_as_current=False)
    with closing(Broker(split_failover_list(app.connection_for_read())).open_store()) as store:
        run = store.run_script
        monkeypatch.setattr(store, "run_script", lambda *args: (run(*args), run(*args)))
        for message in "ab":
            store.enqueue_broadcast("worker", message)
    [key] = server.client.scan_iter(_type="list")
    assert server.client.lrange(key, 0, -1) == ["b", "a"]
