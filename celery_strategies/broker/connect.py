"""Connect to the Redis server of a Kombu connection, with Kombu's URL and transport options."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Protocol, cast

from kombu import Connection
from redis.connection import AbstractConnection
from redis.exceptions import ClusterCrossSlotError, MovedError

from celery_strategies.broker.connection import RedisConnection
from celery_strategies.broker.store import Store
from celery_strategies.errors import invalid_setting, unsupported_broker

if TYPE_CHECKING:
    from kombu.transport.redis import Channel

#: Seconds without a reply after which a connection counts as lost. No script takes nearly as long.
REPLY_TIMEOUT = 5
#: The largest number of connections that the slots of one process share.
MAX_POOL_SIZE = 32


def validate_broker(connection: Connection) -> None:
    """Check the broker URL and transport options, without connecting.

    Raises:
        ImproperlyConfigured: The broker is not Redis, or an option renames Kombu's keys.
    """
    if connection.transport.driver_type != "redis" or "cluster" in connection.transport_cls:
        raise unsupported_broker(connection.transport_cls)
    options = connection.transport_options or {}
    for option in ("sep", "unacked_key", "unacked_index_key"):
        if option in options:
            setting = f"broker_transport_options[{option!r}]"
            raise invalid_setting(setting, options[option], "is not supported by celery-strategies")


def validate_server(store: Store) -> None:
    """Check that one script can reach all keys.

    Raises:
        ImproperlyConfigured: The server is a cluster that spreads the keys over hash slots.
        ConnectionLost: Redis is unreachable.
    """
    [reply] = store.connection.pipeline(("EXISTS", store.keys.unacked, store.keys.workers))
    if isinstance(reply, (ClusterCrossSlotError, MovedError)):
        raise invalid_setting(
            "broker_transport_options['global_keyprefix']",
            store.keys.prefix,
            "a Redis Cluster must have one shard, and this must be a hash tag such as '{celery}:'",
        )


@contextmanager
def open_channel(connection: Connection, timeout: float = REPLY_TIMEOUT) -> Iterator[Channel]:
    """Open a Kombu channel on a new connection whose socket operations time out after *timeout* seconds."""
    # The user's own timeouts are meant for blocking commands.
    options = {
        **(connection.transport_options or {}),
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
    }
    with connection.clone(transport_options=options) as clone:
        clone.ensure_connection(max_retries=max(1, len(clone.alt) - 1), interval_start=0)
        yield cast("Channel", clone.default_channel)


def open_store(
    connection: Connection,
    connection_class: type[RedisConnection] = RedisConnection,
    timeout: float = REPLY_TIMEOUT,
) -> Store:
    """Return a store that connects on first use.

    Args:
        connection: Provides the server's address, the credentials and the key prefix.
        connection_class: The kind of connection that the store uses.
        timeout: The socket timeout, in seconds.
    """
    prefix = (connection.transport_options or {}).get("global_keyprefix", "")
    return Store(connection_class(partial(_connect, connection, timeout)), prefix)


def restore_stock_messages(connection: Connection, timeout: float) -> None:
    """Run Kombu's recovery of messages whose visibility timeout has passed, as a stock worker does."""
    with open_channel(connection, timeout) as channel:
        channel.qos.restore_visible(num=100)


def _connect(connection: Connection, timeout: float) -> AbstractConnection:
    """Open a RESP3 connection to the server that Kombu selects, through Sentinel or a failover list."""
    with open_channel(connection, timeout) as channel:
        pool = channel.client.connection_pool
        # redis-py's health check would read the pending reply of another command.
        options = {**pool.connection_kwargs, "health_check_interval": 0, "protocol": 3}
        raw = pool.connection_class(**options)
        raw.connect()
        return raw


class StoreQueue(Protocol):
    """A blocking queue of idle stores."""

    def get(self) -> Store:
        """Remove and return a store, waiting for one if necessary."""

    def put(self, item: Store, /) -> None:
        """Add a store."""


class StorePool:
    """A connection pool for the slots of one process.

    Args:
        connection: Provides the server's address, the credentials and the key prefix.
        size: The number of connections, capped at ``MAX_POOL_SIZE``.
        connection_class: The kind of connection to open.
        idle: An empty queue on which this kind of slot can block. The default suits threads.
    """

    def __init__(
        self,
        connection: Connection,
        size: int,
        connection_class: type[RedisConnection] = RedisConnection,
        idle: StoreQueue | None = None,
    ) -> None:
        self._idle: StoreQueue = idle or SimpleQueue[Store]()
        for _ in range(min(size, MAX_POOL_SIZE)):
            self._idle.put(open_store(connection, connection_class))

    @contextmanager
    def acquire(self) -> Iterator[Store]:
        """Borrow a store for exclusive use, waiting until one is idle."""
        store = self._idle.get()
        try:
            yield store
        finally:
            self._idle.put(store)
