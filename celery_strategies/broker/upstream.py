"""The private names of redis-py and Kombu that the broker uses. ``tests/broker/test_upstream.py`` pins each one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import redis
from kombu import Connection
from redis.connection import AbstractConnection

#: The options of a connection for each protocol. redis-py 4 knows only RESP2.
RESP2_OPTIONS: dict[str, Any] = {}
RESP3_OPTIONS: dict[str, Any] = {}
if redis.VERSION >= (5,):
    from redis._parsers import _RESP3Parser

    RESP2_OPTIONS = {"protocol": 2}
    # The parser in pure Python. Before redis-py 6.4, the hiredis parser mistakes a push message for a reply.
    RESP3_OPTIONS = {"protocol": 3, "parser_class": _RESP3Parser}


def uses_resp3(connection: AbstractConnection) -> bool:
    """Return whether a connection can receive push messages."""
    return getattr(connection, "protocol", 2) == 3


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
    """Call *handler* for each ``CLIENT TRACKING`` invalidation that a connection with ``RESP3_OPTIONS`` reads."""
    parser = vars(connection)["_parser"]
    # The first name is that of redis-py 5.0.
    (getattr(parser, "set_push_handler", None) or parser.set_invalidation_push_handler)(handler)


def read_reply_or_push(connection: AbstractConnection) -> Any:
    """Return the next reply, which may be an error. If a push message comes first, only pass that to its handler."""
    parser = vars(connection)["_parser"]
    return parser.read_response(**({"push_request": True} if uses_resp3(connection) else {}))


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
