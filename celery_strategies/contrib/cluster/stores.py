"""Reach each partition as a broker of its own."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import cached_property

from celery import Celery
from kombu import Connection

from celery_strategies.broker.connect import (
    EVENT_PREFIX_OPTION,
    REPLY_TIMEOUT,
    clone_server,
    split_failover_list,
)
from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.events import EventBuffer
from celery_strategies.broker.models import LimitId, QueueSpec
from celery_strategies.broker.operations.limits import get_overrides
from celery_strategies.broker.operations.store import open_store
from celery_strategies.broker.partitions import Partitions, PartitionStore
from celery_strategies.broker.store import Store
from celery_strategies.contrib.cluster import routes
from celery_strategies.contrib.cluster.nodes import (
    CLUSTER_ERRORS,
    Cluster,
    get_slot,
    parse_failover_timeout,
)
from celery_strategies.contrib.cluster.partitions import (
    BASE_PREFIX_OPTION,
    PARTITION_OPTION,
    get_partition,
    get_partition_map,
)
from celery_strategies.settings import LimitRule
from celery_strategies.settings.models import DEFAULT_PARTITION

logger = logging.getLogger(__name__)

#: In seconds.
RETRY_DELAY = 1


def get_confining_options(
    connection: Connection, partition: str = DEFAULT_PARTITION
) -> dict[str, object]:
    """Return the transport options with which a connection sees one partition as if that were a single server.

    Raises:
        ImproperlyConfigured: A transport option is invalid.
    """
    partition_map = get_partition_map(connection)
    parse_failover_timeout(connection.transport_options or {}, "broker_transport_options")
    return {
        PARTITION_OPTION: partition,
        BASE_PREFIX_OPTION: partition_map.base_prefix,
        "global_keyprefix": partition_map.get_key_prefix(partition),
        # Monitors subscribe in the default partition. Any node passes a message on to the others.
        EVENT_PREFIX_OPTION: partition_map.get_key_prefix(DEFAULT_PARTITION),
        # Slots and the sidecar have their own retry loops, which must not block.
        "failover_timeout": 0,
    }


class ClusterPartitions(Partitions):
    """The stores of a cluster's partitions. The arguments are those of ``open_partitions``."""

    def __init__(
        self, connection: Connection, timeout: float = REPLY_TIMEOUT, store: Store | None = None
    ) -> None:
        self._connection = connection
        self._timeout = timeout
        self.map = get_partition_map(connection)
        self.mapped_queues = self.map.by_queue
        self._copiers: dict[Store, RevokeCopier] = {}
        partition = get_partition(connection)
        super().__init__(store or self._open(partition), partition)

    @cached_property
    def cluster(self) -> Cluster:
        """The nodes behind the broker URL."""
        [server] = split_failover_list(self._connection, get_confining_options(self._connection))
        return EventBuffer().open_channel(clone_server(server)).cluster

    def _open(self, partition: str) -> Store:
        """Return a new store for a partition."""
        options = get_confining_options(self._connection, partition)
        return open_store(self._connection, self._timeout, options)

    def get(self, partition: str | None) -> PartitionStore:
        if partition is not None and partition not in self._stores:
            store = self._open(partition)
            store.connection.retry_stale = self.own.connection.retry_stale
            store.connection.interruptions = self.own.connection.interruptions
            self._stores[partition] = PartitionStore(store, partition, self)
        return self._stores.get(partition, self.own)

    def get_mapped(self, queue: str | None = None) -> list[PartitionStore]:
        names = self.map.names if queue is None else self.map.get_partitions(queue)
        return [self.get(name) for name in names]

    def get_all(self) -> list[PartitionStore]:
        former = self.map.read_former(self.default.connection.execute)
        return [self.get(name) for name in (*self.map.names, *former)]

    def find_primary(self, store: PartitionStore) -> str | None:
        with suppress(*CLUSTER_ERRORS):
            return str(self.cluster.get_primary(get_slot(store.keys.prefix)))
        return None

    def record(self) -> None:
        self.map.record(self.default.connection.execute)

    def validate_override(self, app: Celery, limit: LimitId, rule: LimitRule) -> None:
        routes.validate_override(app, self.map, limit, rule)

    def copy_revokes(self, task_ids: Sequence[str], queues: Sequence[QueueSpec]) -> None:
        for store in self.get_all():
            if store is not self.own:
                self._copiers.setdefault(store, RevokeCopier(store)).copy(task_ids, queues)


class RevokeCopier:
    """Store revokes in one partition. After an error, a thread takes over, so that remote control need not wait."""

    def __init__(self, store: PartitionStore) -> None:
        self._store = store
        #: The arguments of the calls to :meth:`copy` that have not succeeded. A thread runs while there are any.
        self._pending: deque[tuple[Sequence[str], Sequence[QueueSpec]]] = deque()
        self._lock = threading.Lock()

    def copy(self, task_ids: Sequence[str], queues: Sequence[QueueSpec]) -> None:
        """Store revokes, now or as soon as the partition accepts them."""
        with self._lock:
            self._pending.append((task_ids, queues))
            if len(self._pending) > 1:
                return
        try:
            self._flush()
        except REDIS_ERRORS as error:
            logger.warning(
                "Cannot store revoked task ids in partition %s: %s. Retrying",
                self._store.partition,
                error,
            )
            threading.Thread(target=self._retry, name="Revokes", daemon=True).start()

    def _flush(self) -> None:
        """Store all pending revokes."""
        while True:
            self._store.revoke(*self._pending[0])
            with self._lock:
                self._pending.popleft()
                if not self._pending:
                    return

    def _retry(self) -> None:
        """Call :meth:`_flush` until it succeeds."""
        while True:
            time.sleep(RETRY_DELAY)
            with suppress(*REDIS_ERRORS):
                self._flush()
                return


def copy_pauses(connection: Connection) -> None:
    """Copy the pauses of tenants and tasks from the default partition to that of a worker, before it fetches.

    An error of Redis is only logged. ``doctor`` then reports the pauses that are missing.
    """
    partition = get_partition(connection)
    if partition == DEFAULT_PARTITION:
        return
    try:
        with closing(ClusterPartitions(connection)) as partitions:
            _add_pauses(partitions.default, partitions.own)
    except REDIS_ERRORS as error:
        logger.warning(
            "Cannot copy the pauses of tenants and tasks to partition %s: %s", partition, error
        )


def _add_pauses(source: PartitionStore, target: PartitionStore) -> None:
    """Add the pauses that *target* lacks."""
    pauses = _read_pauses(source)
    missing = pauses.keys() - _read_pauses(target).keys()
    for limit in missing:
        target.pause(limit, round(1000 * pauses[limit]))
    # A resume goes from the default partition to the others. It may have passed the target just before the copy.
    for limit in missing - _read_pauses(source).keys():
        target.resume(limit)


def _read_pauses(store: PartitionStore) -> dict[LimitId, float]:
    """Return the end of each pause that applies in all queues, as a Unix time."""
    return {
        limit: record.paused_until
        for limit, record in get_overrides(store, store.get_time()).items()
        if record.paused_until and (limit.paused_task or limit.scope == "overall")
    }
