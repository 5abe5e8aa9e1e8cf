"""The private names of redis-py that the broker uses. ``tests/broker/test_upstream.py`` pins each one."""

from __future__ import annotations

from collections.abc import Callable

from redis.connection import AbstractConnection


def get_fileno(connection: AbstractConnection) -> int:
    """Return the file descriptor of an open connection's socket."""
    return vars(connection)["_sock"].fileno()


def has_buffered_data(connection: AbstractConnection) -> bool:
    """Return whether the hiredis parser holds unread data, without a system call."""
    return vars(connection)["_parser"]._reader.has_data()


def set_invalidation_handler(
    connection: AbstractConnection, handler: Callable[[object], None]
) -> None:
    """Call *handler* for each ``CLIENT TRACKING`` invalidation that the parser reads."""
    vars(connection)["_parser"].set_invalidation_push_handler(handler)
