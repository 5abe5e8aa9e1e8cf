"""The connection pool that the slots of one process share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Protocol

from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import RedisConnection
from celery_strategies.broker.store import Store

#: The largest number of connections that the slots of one process share.
MAX_POOL_SIZE = 32


class StoreQueue(Protocol):
    """A blocking queue of idle stores."""

    def get(self) -> Store:
        """Remove and return a store, waiting for one if necessary."""

    def put(self, item: Store, /) -> None:
        """Add a store."""


class StorePool:
    """A connection pool for the slots of one process.

    Args:
        broker: The worker's broker.
        size: The number of connections, capped at ``MAX_POOL_SIZE``.
        connection_class: The kind of connection to open.
        idle: An empty queue on which this kind of slot can block. The default suits threads.
    """

    def __init__(
        self,
        broker: Broker,
        size: int,
        connection_class: type[RedisConnection] = RedisConnection,
        idle: StoreQueue | None = None,
    ) -> None:
        """Create all stores now. Each connects on first use."""
        #: The calls that each job makes take their store from here, because a context manager is slower.
        self.idle: StoreQueue = idle or SimpleQueue[Store]()
        for _ in range(min(size, MAX_POOL_SIZE)):
            self.idle.put(broker.open_store(connection_class))

    @contextmanager
    def acquire(self) -> Iterator[Store]:
        """Borrow a store for exclusive use, waiting until one is idle."""
        store = self.idle.get()
        try:
            yield store
        finally:
            self.idle.put(store)
