"""Reach each partition as a broker of its own. A single server counts as one partition, whose name is None."""

from __future__ import annotations

from kombu import Connection

from celery_strategies.broker.connect import (
    EVENT_PREFIX_OPTION,
    REPLY_TIMEOUT,
    Broker,
    split_failover_list,
)
from celery_strategies.broker.events import EventBuffer
from celery_strategies.broker.models import is_broadcast_queue
from celery_strategies.broker.operations.store import OperatorStore, open_store
from celery_strategies.broker.store import Store
from celery_strategies.cluster.nodes import Cluster, parse_failover_timeout
from celery_strategies.cluster.partitions import (
    BASE_PREFIX_OPTION,
    DEFAULT_PARTITION,
    PARTITION_OPTION,
    get_partition,
    get_partition_map,
    is_cluster,
)


def get_confining_options(
    connection: Connection, partition: str = DEFAULT_PARTITION
) -> dict[str, object]:
    """Return the transport options with which a connection sees one partition as if that were a single server.

    Raises:
        ImproperlyConfigured: A transport option is invalid.
    """
    partition_map = get_partition_map(connection)
    if partition_map is None:
        return {}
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


def get_routing_broker(broker: Broker) -> Broker:
    """Return the broker that keeps the bindings: a cluster's default partition, or else *broker* itself."""
    server = broker.servers[0]
    if not is_cluster(server):
        return broker
    return Broker(split_failover_list(server, get_confining_options(server)))


def get_cluster(connection: Connection) -> Cluster:
    """Return the cluster of a Kombu connection that has a cluster's URL scheme, without connecting."""
    [server] = split_failover_list(connection, get_confining_options(connection))
    return EventBuffer().open_channel(server).cluster


class PartitionStore(OperatorStore):
    """The store of one partition. Through ``partitions``, operators reach the others."""

    def __init__(self, store: Store, partition: str | None, partitions: Partitions) -> None:
        """Share the connection and the key names of *store*."""
        super().__init__(store.connection, store.keys.names)
        self.partition = partition
        self.partitions = partitions

    def is_mapped(self, queue: str) -> bool:
        """Return whether a queue's new jobs arrive in this partition. Always true on a single server."""
        partition_map = self.partitions.map
        return (
            partition_map is None
            or self.partition in partition_map.get_partitions(queue)
            or is_broadcast_queue(queue)
        )


class Partitions:
    """The stores of all partitions, each of which connects on first use.

    Args:
        connection: Has the broker URL and the mapping.
        store: The store of the connection's own partition.
        timeout: The socket timeout of the other stores, in seconds.
    """

    def __init__(
        self, connection: Connection, store: Store, timeout: float = REPLY_TIMEOUT
    ) -> None:
        self._connection, self._timeout = connection, timeout
        #: None on a single server.
        self.map = get_partition_map(connection)
        self.own = PartitionStore(store, get_partition(connection) if self.map else None, self)
        self._stores = {self.own.partition: self.own}

    @property
    def default(self) -> PartitionStore:
        """The store that has the bindings and the audit log."""
        return self.get(DEFAULT_PARTITION)

    def get(self, partition: str | None) -> PartitionStore:
        """Return the store of a partition. For None, or on a single server, return the own store."""
        if self.map is None or partition is None:
            return self.own
        if partition not in self._stores:
            options = get_confining_options(self._connection, partition)
            store = open_store(self._connection, self._timeout, options)
            store.connection.retry_stale = self.own.connection.retry_stale
            store.connection.interruptions = self.own.connection.interruptions
            self._stores[partition] = PartitionStore(store, partition, self)
        return self._stores[partition]

    def get_mapped(self, queue: str | None = None) -> list[PartitionStore]:
        """Return the stores to which a queue is mapped. Without a queue, return all in the mapping, default first."""
        if self.map is None:
            return [self.own]
        names = self.map.names if queue is None else self.map.get_partitions(queue)
        return [self.get(name) for name in names]

    def get_former(self) -> list[PartitionStore]:
        """Return the stores of the partitions that only earlier mappings have named. Reads the default partition."""
        if self.map is None:
            return []
        recorded = self.default.connection.execute("SMEMBERS", self.map.registry_key)
        names = {name.decode() for name in recorded} - {*self.map.names}
        return [self.get(name) for name in sorted(names)]

    def get_all(self) -> list[PartitionStore]:
        """Return the stores of the mapped partitions, and then those of the former ones."""
        return [*self.get_mapped(), *self.get_former()]

    def record(self) -> None:
        """Make :meth:`get_former` return the mapped partitions once the mapping has changed."""
        if self.map is not None:
            self.default.connection.execute("SADD", self.map.registry_key, *self.map.names)

    def close(self) -> None:
        """Disconnect all stores. Their next calls reconnect."""
        for store in self._stores.values():
            store.close()


def open_partitions(connection: Connection, timeout: float = REPLY_TIMEOUT) -> Partitions:
    """Return the stores of a broker outside a worker, with a socket timeout in seconds."""
    options = get_confining_options(connection, get_partition(connection))
    return Partitions(connection, open_store(connection, timeout, options), timeout)
