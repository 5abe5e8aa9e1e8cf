"""The connection on which a gevent or eventlet worker receives remote control commands."""

from __future__ import annotations

from contextlib import suppress

from celery import Celery
from kombu.utils import eventio

from celery_strategies.worker.slots import check_pidbox_health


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
        check_pidbox_health(node)
        assert vars(poller)["_rfd"] == polled != set()

        subscriber = node.channel.subclient.connection
        monkeypatch.setattr(cycle, "maybe_check_subclient_health", subscriber.disconnect)
        check_pidbox_health(node)
        assert not vars(poller)["_rfd"]

        subscriber.connect()  # As redis-py may do in its next health check.
        assert get_polled_after_listening() == {vars(subscriber)["_sock"].fileno()}
