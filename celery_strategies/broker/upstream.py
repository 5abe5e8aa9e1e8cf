"""The private names of other libraries that the broker uses. ``tests/broker/test_upstream.py`` pins each one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kombu import Connection
from redis._parsers import _RESP3Parser
from redis.connection import AbstractConnection

#: redis-py's parser in pure Python. Before redis-py 6.4, the hiredis parser mistakes a push message for a reply.
PUSH_PARSER = _RESP3Parser


def get_fileno(connection: AbstractConnection) -> int:
    """Return the file descriptor of an open connection's socket."""
    return vars(connection)["_sock"].fileno()


def has_buffered_data(connection: AbstractConnection) -> bool:
    """Return whether the parser holds unread data, without a system call."""
    parser = vars(connection)["_parser"]
    if not hasattr(parser, "_reader"):  # redis-py does not use a hiredis that is too old for it.
        return parser._buffer.unread_bytes() > 0
    return parser._reader.has_data()


def set_invalidation_handler(
    connection: AbstractConnection, handler: Callable[[object], None]
) -> None:
    """Call *handler* for each ``CLIENT TRACKING`` invalidation that a connection with ``PUSH_PARSER`` reads."""
    parser = vars(connection)["_parser"]
    # The first name is that of redis-py 5.0.
    (getattr(parser, "set_push_handler", None) or parser.set_invalidation_push_handler)(handler)


def read_reply_or_push(connection: AbstractConnection) -> Any:
    """Return the next reply, which may be an error. If a push message comes first, only pass that to its handler."""
    parser = vars(connection)["_parser"]
    return parser.read_response(**({"push_request": True} if connection.protocol == 3 else {}))


def stop_unless_subscribed(consumer: Any) -> None:
    """Close the Pub/Sub connection of a Redis result backend's consumer, unless it awaits a result.

    Does nothing on versions of Celery whose consumer has no lock, since its own thread may subscribe meanwhile.
    """
    if lock := vars(consumer).get("_pubsub_lock"):
        with lock:
            if not consumer.subscribed_to and not vars(consumer).get("_socket_waiter"):
                consumer.stop()


def open_offline_channel(connection: Connection, client: object) -> Any:
    """Return a Kombu channel that calls the methods of *client* in place of those of a redis-py client.

    Args:
        connection: A Kombu connection that has not connected, and that has no other use.
        client: Needs ``ping()``, and a method for each command that the channel will send.
    """
    transport: Any = connection.transport

    class OfflineChannel(transport.Channel):
        def _create_client(self, asynchronous: bool = False) -> object:
            return client

    transport.Channel = OfflineChannel
    channel: Any = connection.default_channel
    channel._get_pool()  # Puts the database number into the fanout topics. A pool does not connect by itself.
    return channel
