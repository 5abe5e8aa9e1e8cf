"""The connection on which a gevent or eventlet worker receives remote control commands."""

from __future__ import annotations

import math
from contextlib import suppress
from unittest.mock import Mock

import pytest
from celery import Celery
from celery.bootsteps import RUN
from celery.worker.pidbox import gPidbox
from kombu.utils import eventio

from celery_strategies.worker.slots import check_pidbox_health, run_with_reconnect


def build_context(servers=1, next_heartbeat_at=math.inf):
    worker = Mock(sidecar_started=True, next_heartbeat_at=next_heartbeat_at)
    return Mock(broker=Mock(servers=[Mock()] * servers), table=Mock(worker=worker))


@pytest.mark.parametrize(("servers", "is_checked"), [(1, False), (2, True)])
def test_the_connection_outlasts_a_stall_of_the_only_server(monkeypatch, servers, is_checked):
    monkeypatch.setattr("celery_strategies.upstream.worker.forget_closed_sockets", Mock())
    node = Mock()
    check_pidbox_health(node, build_context(servers, next_heartbeat_at=-math.inf))
    assert node.channel.connection.cycle.maybe_check_subclient_health.called == is_checked


def test_a_connection_that_is_still_being_opened_is_not_checked(app):
    """Kombu subscribes in its first wait. During a failover, a check can be due before that."""
    with app.connection_for_read() as connection:
        node = app.control.mailbox.Node("worker", channel=connection.channel())
        node.listen()
        subscriber = node.channel.subclient
        check_pidbox_health(node, build_context())
        assert subscriber.connection is None


@pytest.mark.parametrize("pool", ["gevent", "eventlet"])
def test_only_the_greenlet_that_listens_checks_the_connection(start_worker, log, pool):
    """A check may reconnect. If another greenlet then read from the socket too, remote control would end for good."""
    start_worker(pool=pool, project="tests.worker.pools.green_control_project")
    assert set(log.wait(2)) == {"checked by the listener"}


def test_a_dropped_socket_is_not_polled_any_more(start_redis, monkeypatch):
    """Another greenlet may get its descriptor, and eventlet raises if two greenlets wait for the same one."""
    app = Celery(broker=start_redis().url, set_as_current=False)
    with app.connection_for_read() as connection:
        cycle = connection.transport.cycle
        cycle.poller.close()
        cycle.poller = poller = vars(eventio)["_select"]()  # Kombu's choice in a green worker.
        node = app.control.mailbox.Node("worker", channel=connection.channel())
        node.listen()

        def get_polled_after_listening():
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.01)
            return set(vars(poller)["_rfd"])

        polled = get_polled_after_listening()
        monkeypatch.setattr(cycle, "maybe_check_subclient_health", lambda: None)
        check_pidbox_health(node, build_context())
        assert vars(poller)["_rfd"] == polled != set()

        subscriber = node.channel.subclient.connection
        monkeypatch.setattr(cycle, "maybe_check_subclient_health", subscriber.disconnect)
        check_pidbox_health(node, build_context())
        assert not vars(poller)["_rfd"]

        subscriber.connect()  # As redis-py may do in its next health check.
        assert get_polled_after_listening() == {vars(subscriber)["_sock"].fileno()}


def test_a_loop_that_celery_stops_between_two_attempts_does_not_start_again(app):
    """After a failover, Celery reconnects too and starts a new loop. The two would close each other's channels."""
    consumer = Mock(app=app, connection_errors=(OSError,), blueprint=Mock(state=RUN))
    consumer.connection_for_read.side_effect = [OSError(), AssertionError("a second loop")]
    pidbox = gPidbox(consumer)
    run_with_reconnect(pidbox, lambda: pidbox.stop(consumer), consumer)
    assert consumer.connection_for_read.call_count == 1
