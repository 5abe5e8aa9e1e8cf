"""The listener for revokes, without a worker. ``tests/system/faults/test_revokes_in_shutdown.py`` has real ones."""

from __future__ import annotations

from contextlib import contextmanager
from threading import Thread
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from celery_strategies.worker import shutdown
from tests.support.waiting import wait_until


@pytest.fixture
def listen(app, start_redis, make_worker, monkeypatch):
    """Run a listener in a ``with`` block, which gets the names of the commands that it has passed on."""
    broker = start_redis()  # The shared server may have subscribers of earlier tests.
    app.conf.broker_url = broker.url
    monkeypatch.setattr(shutdown, "RETRY_DELAY", 0.01)
    monkeypatch.setattr(shutdown, "POLL_INTERVAL", 0.01)

    @contextmanager
    def listen():
        context, commands = make_worker().context, []
        node = Mock(mailbox=app.control.mailbox)
        node.handle_message = lambda body, _: commands.append(body["method"])
        thread = Thread(target=shutdown.RevokeListener(context, node).run)
        thread.start()
        try:
            wait_until(lambda: broker.client.client_list("pubsub"), "the listener has subscribed")
            yield commands
        finally:
            context.table.worker.stopped = True
            thread.join()

    return listen


def test_only_revokes_are_passed_on(app, listen, caplog):
    with listen() as commands:
        for command in ("ping", "hello", "add_consumer", "pool_grow", "shutdown"):
            app.control.broadcast(command)
        exchange = app.control.mailbox.exchange
        with app.producer_or_acquire() as producer:
            for serializer in ("pickle", "json"):
                producer.publish([], exchange=exchange, declare=[exchange], serializer=serializer)
        app.control.revoke("a")
        wait_until(lambda: commands, "a command has arrived")
    assert commands == ["revoke"]
    assert "Cannot decode a command" in caplog.text


def test_the_listener_subscribes_again_after_an_error(app, listen, caplog, monkeypatch):
    failures = [OSError("refused")] * 2

    def get_broker(broker):
        if failures:
            raise failures.pop()
        return broker

    monkeypatch.setattr(shutdown, "get_routing_broker", get_broker)
    with listen() as commands:
        app.control.terminate("a")
        wait_until(lambda: commands, "a command has arrived")
    assert caplog.text.count("Cannot receive revokes during the shutdown: refused") == 1


@pytest.mark.parametrize(
    ("timeout", "flags", "waits"),
    [
        (0.5, [], [0.2, 0.2, 0.1]),
        (0.5, ["should_stop"], [0.2]),
        (0.5, ["should_stop", "should_terminate"], [0.2, 0.2, 0.1]),
        (None, ["should_stop"], [None]),
    ],
)
def test_a_wait_for_events_is_cut_short_only_by_a_warm_shutdown(monkeypatch, timeout, flags, waits):
    for flag in ("should_stop", "should_terminate"):
        monkeypatch.setattr(shutdown.state, flag, 0 if flag in flags else None)
    drain_events = Mock(side_effect=TimeoutError)
    connection = SimpleNamespace(drain_events=drain_events)
    shutdown.end_waits_at_shutdown(connection, Mock(is_dormant=False))
    with pytest.raises(TimeoutError):
        connection.drain_events(timeout=timeout)
    assert [call.kwargs["timeout"] for call in drain_events.mock_calls] == pytest.approx(waits)


@pytest.mark.parametrize(("exit_code", "listens"), [(None, True), (0, False), (1, False)])
def test_a_cold_shutdown_starts_no_listener(monkeypatch, exit_code, listens):
    monkeypatch.setattr(shutdown.state, "should_terminate", exit_code)
    monkeypatch.setattr(shutdown, "threading", Mock())
    worker = Mock()
    worker.consumer.steps = [Mock(shutdown.Control, box=Mock())]
    shutdown.RevokeListenerStep(worker).close(worker)
    assert shutdown.threading.Thread.called == listens
