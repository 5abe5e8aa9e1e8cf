"""Close the connections of Kombu's producers and Celery's result backends that nobody is using.

Neither ever closes one, so a worker would keep all that its busiest moment has needed. Both reconnect by themselves.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Any

from kombu.exceptions import LimitExceeded

from celery_strategies.broker import upstream


def close_unused(pool: Any) -> None:
    """Close the unused connections of a redis-py pool, and those to its Sentinels. Thread-safe."""
    pool.disconnect(inuse_connections=False)
    close_sentinels(pool)


def close_sentinels(pool: Any) -> None:
    """Close the connections over which a redis-py pool has asked for the primary, if it has Sentinels."""
    if manager := getattr(pool, "sentinel_manager", None):
        for sentinel in manager.sentinels:
            sentinel.connection_pool.disconnect(inuse_connections=False)


def close_unused_of_producers(connections: Any) -> None:
    """Close what the unused members of a Kombu connection pool have open. Without a limit, it keeps none."""
    with ExitStack() as borrowed, suppress(LimitExceeded):
        for _ in range(connections.limit or 0):
            connection = connections.acquire(block=False)
            borrowed.callback(connection.release)
            close_check_connections(connection)
            for channel in _get_channels(connection):
                for pool in (channel.pool, *_get_shard_pools(channel)):
                    close_unused(pool)


def close_check_connections(connection: Any) -> None:
    """Close what a Kombu connection that only publishes has opened to check its channels. Accepts None."""
    for channel in _get_channels(connection):
        close_unused(channel.async_pool)


def close_unused_of_backends(backends: Sequence[Any]) -> None:
    """Close the unused connections of result backends, including those for results that are garbage."""
    consumers = (getattr(each, "result_consumer", None) for each in backends)
    if any(getattr(each, "subscribed_to", None) for each in consumers):
        gc.collect()  # Only its destructor unsubscribes a result, and an idle process never collects.
    for backend in backends:
        close_unused_of_backend(backend)


def close_unused_of_backend(backend: Any) -> None:
    """Close the unused connections of a Redis result backend. Do nothing for other backends. Thread-safe."""
    client = vars(backend).get("client")
    if client is not None and hasattr(backend, "ConnectionPool"):
        upstream.stop_unless_subscribed(backend.result_consumer)
        for pool in (client.connection_pool, *_get_shard_pools(client)):
            close_unused(pool)


def _get_channels(connection: Any) -> list[Any]:
    """Return the channels of a Kombu connection, if it goes to Redis. With ``broker_write_url``, it may not."""
    is_redis = connection is not None and connection.transport.driver_type == "redis"
    return list(connection.transport.channels) if is_redis else []


def _get_shard_pools(owner: Any) -> list[Any]:
    """Return the further pools that a channel or a client has on a cluster."""
    return owner.get_shard_pools() if hasattr(owner, "get_shard_pools") else []
