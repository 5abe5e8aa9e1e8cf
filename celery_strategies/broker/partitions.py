"""Reach all stores of a broker. A single server has one, and counts as one partition whose name is None.

A cluster has several. Its transport supplies a subclass of :class:`Partitions`.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from kombu import Connection

from celery_strategies.broker.connect import REPLY_TIMEOUT, get_cluster_transport
from celery_strategies.broker.models import LimitId, QueueSpec, is_broadcast_queue
from celery_strategies.broker.operations.store import OperatorStore, open_store
from celery_strategies.broker.store import Store
from celery_strategies.errors import invalid_setting
from celery_strategies.settings import LimitRule
from celery_strategies.settings.models import DEFAULT_PARTITION, MAPPING_SETTING, NEEDS_CLUSTER

if TYPE_CHECKING:
    from celery import Celery


class PartitionStore(OperatorStore):
    """The store of one partition. Through ``partitions``, operators reach the others."""

    def __init__(self, store: Store, partition: str | None, partitions: Partitions) -> None:
        """Share the connection and the key names of *store*."""
        super().__init__(store.connection, store.keys.names)
        self.partition = partition
        self.partitions = partitions

    @property
    def checks_layout(self) -> bool:
        return self.partitions.checks_layout

    def is_mapped(self, queue: str) -> bool:
        """Return whether a queue's new jobs arrive in this partition. Always true on a single server."""
        return self in self.partitions.get_mapped(queue) or is_broadcast_queue(queue)


class Partitions:
    """The stores of all partitions, of which *store* is the caller's own."""

    #: The queues that the transport option ``partitions`` names.
    mapped_queues: Collection[str] = ()
    #: Whether changes to a newer layout are refused. Not for a worker, whose running jobs can still be revoked.
    checks_layout = False

    def __init__(self, store: Store, partition: str | None = None) -> None:
        self.own = PartitionStore(store, partition, self)
        self._stores = {partition: self.own}

    @property
    def default(self) -> PartitionStore:
        """The store that has the bindings and the audit log."""
        return self.get(DEFAULT_PARTITION)

    def get(self, partition: str | None) -> PartitionStore:
        """Return the store of a partition. For None, or on a single server, return the own store."""
        return self.own

    def get_mapped(self, queue: str | None = None) -> list[PartitionStore]:
        """Return the stores to which a queue is mapped. Without a queue, return all in the mapping, default first."""
        return [self.own]

    def get_all(self) -> list[PartitionStore]:
        """Return the stores of the mapped partitions, and then those that only earlier mappings have named."""
        return [self.own]

    def find_primary(self, store: PartitionStore) -> str | None:
        """Return the address of the node that has a partition, if it is known."""
        return None

    def record(self) -> None:
        """Make :meth:`get_all` return the mapped partitions even after the mapping has changed."""

    def validate_override(self, app: Celery, limit: LimitId, rule: LimitRule) -> None:
        """Raise ImproperlyConfigured if an operator's rule for a limit would apply separately in several partitions."""

    def copy_revokes(self, task_ids: Sequence[str], queues: Sequence[QueueSpec]) -> None:
        """Store revokes in all partitions but the own one. The others may have the jobs and no worker."""

    def close(self) -> None:
        """Disconnect all stores. Their next calls reconnect."""
        for store in self._stores.values():
            store.close()


def open_partitions(
    connection: Connection, timeout: float = REPLY_TIMEOUT, store: Store | None = None
) -> Partitions:
    """Return the stores of a broker, which connect on first use, with a timeout in seconds. A worker passes its own.

    Raises:
        ImproperlyConfigured: A transport option is invalid.
    """
    if cluster := get_cluster_transport(connection):
        return cluster.open_stores(timeout, store)
    if mapping := (connection.transport_options or {}).get("partitions"):
        raise invalid_setting(MAPPING_SETTING, mapping, NEEDS_CLUSTER)
    return Partitions(store or open_store(connection, timeout))
