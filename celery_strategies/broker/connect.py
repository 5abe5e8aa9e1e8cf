"""Open connections to Redis as Kombu would, from a broker URL and its transport options."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, TypeVar

from kombu import Connection
from redis.exceptions import ClusterCrossSlotError, MovedError

from celery_strategies.broker.connection import Link
from celery_strategies.broker.store import Store
from celery_strategies.errors import invalid_setting, unsupported_broker

Result = TypeVar("Result")

#: Seconds after which a connection without an answer is lost. No script takes nearly as long.
REPLY_TIMEOUT = 5


def check_broker(connection: Connection) -> None:
    """Refuse a broker that is not Redis, and options that give Kombu's keys other names."""
    if connection.transport.driver_type != "redis" or "cluster" in connection.transport_cls:
        raise unsupported_broker(connection.transport_cls)
    options = connection.transport_options or {}
    for option in ("sep", "unacked_key", "unacked_index_key"):
        if option in options:
            setting = f"broker_transport_options[{option!r}]"
            raise invalid_setting(setting, options[option], "is not supported by celery-strategies")


def check_server(store: Store) -> None:
    """Refuse a cluster that keeps our keys apart. Raises LostError if Redis does not answer."""
    [reply] = store.link.ask(("EXISTS", store.keys.unacked, store.keys.workers))
    if isinstance(reply, (ClusterCrossSlotError, MovedError)):
        rule = (
            "a Redis Cluster must have one shard, and this must be a hash tag such as '{celery}:'"
        )
        raise invalid_setting(
            "broker_transport_options['global_keyprefix']", store.keys.prefix, rule
        )


@contextmanager
def open_channel(connection: Connection, timeout: float = REPLY_TIMEOUT) -> Iterator[Any]:
    """Open a channel of Kombu's. It waits for no answer longer than *timeout*, in seconds."""
    # The user's own timeouts are meant for calls that block.
    options = {
        **(connection.transport_options or {}),
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
    }
    with connection.clone(transport_options=options) as clone:
        clone.ensure_connection(max_retries=max(1, len(clone.alt) - 1), interval_start=0)
        yield clone.default_channel


def open_store(
    connection: Connection, link: type[Link] = Link, timeout: float = REPLY_TIMEOUT
) -> Store:
    """Return a store for the Redis of a Kombu connection. Its first call connects."""

    def connect() -> Any:
        # Through Kombu, which knows Sentinels and tries one address after the other.
        with open_channel(connection, timeout) as channel:
            pool = channel.client.connection_pool
            # redis-py's own health check would read a reply that belongs to somebody else.
            details = {**pool.connection_kwargs, "health_check_interval": 0, "protocol": 3}
            new = pool.connection_class(**details)
            new.connect()
            return new

    prefix = (connection.transport_options or {}).get("global_keyprefix", "")
    return Store(link(connect), prefix)


class Stores:
    """The connections that the slots of a process share: one for each slot, but not more than *MOST*."""

    MOST = 32

    def __init__(
        self, connection: Connection, slots: int, link: type[Link] = Link, free: Any = None
    ) -> None:
        self._free: SimpleQueue[Store] = free or SimpleQueue()
        for _ in range(min(slots, self.MOST)):
            self._free.put(open_store(connection, link))

    def use(self, call: Callable[[Store], Result]) -> Result:
        """Return what *call* returns for a store that nobody else uses meanwhile."""
        store = self._free.get()
        try:
            return call(store)
        finally:
            self._free.put(store)
