"""Decide which partition a worker serves, and which queues it may consume there.

A worker normally consumes only queues that are mapped to its partition. If the operator names the partition, the worker
may also *drain* a queue that is mapped elsewhere: it runs the jobs that an earlier mapping has left behind.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from contextlib import closing, suppress

from celery import Celery
from kombu import Connection, Queue

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.queues import build_queue_options, is_broadcast
from celery_strategies.contrib.cluster.partitions import PartitionMap, get_partition_map
from celery_strategies.contrib.cluster.routes import (
    can_span_partitions,
    describe_foreign_limits,
    find_spanning_limits,
)
from celery_strategies.contrib.cluster.stores import ClusterPartitions, get_confining_options
from celery_strategies.errors import ImproperlyConfigured, invalid_setting, truncate_line
from celery_strategies.settings import Settings, WorkerPlacement
from celery_strategies.settings.models import DEFAULT_PARTITION, MAPPING_SETTING

logger = logging.getLogger(__name__)


def place_in_partition(
    settings: Settings, connection: Connection, queues: Collection[Queue], app: Celery | None
) -> WorkerPlacement:
    """Return a worker's partition, and what that means for its slots.

    Args:
        settings: The worker's validated settings.
        connection: Has the broker URL and the mapping.
        queues: The queues that the worker starts with, if they are known.
        app: The app whose task limits the worker enforces, if any.

    Raises:
        ImproperlyConfigured: The partition is unknown, or the worker's queues or a limit would span partitions.
    """
    partition_map = get_partition_map(connection)
    if settings.partition is not None:
        _validate_name(settings.partition, partition_map, connection)
    partition = settings.partition or _derive_partition(queues, partition_map)
    for queue in _get_lists(queues):
        validate_spread_queue(queue, settings, partition_map)
    limit_errors = {}
    if app is not None:
        for error in find_spanning_limits(app, settings.limits, partition_map):
            raise error
        # The limits of jobs that were left behind have moved on with their queues. They must apply here as well.
        if all(
            partition in partition_map.get_partitions(listed.name) for listed in _get_lists(queues)
        ):
            limit_errors = describe_foreign_limits(app, settings.limits, partition_map, partition)
    options = get_confining_options(connection, partition)
    return WorkerPlacement(
        partition, options, limit_errors, may_drain=settings.partition is not None
    )


def _get_lists(queues: Iterable[Queue]) -> list[Queue]:
    """Return the queues that are not broadcast queues. Those are Pub/Sub channels, and in no partition."""
    return [queue for queue in queues if not is_broadcast(queue)]


def _validate_name(name: str, partition_map: PartitionMap, connection: Connection) -> None:
    """Raise ImproperlyConfigured unless a partition is mapped, or the cluster has recorded that it once was."""
    if name in partition_map.names:
        return
    former = "the cluster, which knows the former partitions, is unreachable"
    with closing(ClusterPartitions(connection)) as partitions, suppress(ConnectionLost):
        names = partition_map.read_former(partitions.default.connection.execute)
        if name in names:
            return
        former = f"the former partitions are {', '.join(names)}" if names else "it never was"
    mapped = ", ".join(partition_map.names)
    rule = (
        f"must be one of {mapped} (see {MAPPING_SETTING}) or have been mapped before, but {former}"
    )
    raise invalid_setting("strategies_partition", name, rule)


def _derive_partition(queues: Iterable[Queue], partition_map: PartitionMap) -> str:
    """Return the partition that some queues have in common. Raise ImproperlyConfigured unless there is exactly one."""
    places = {queue.name: partition_map.get_partitions(queue.name) for queue in _get_lists(queues)}
    if not places:
        return DEFAULT_PARTITION
    common = sorted(set(partition_map.names).intersection(*places.values()))
    if not common:
        listed = "; ".join(f"{queue} is in {', '.join(names)}" for queue, names in places.items())
        raise ImproperlyConfigured(
            f"a worker can consume only the queues of one partition, but {truncate_line(listed)}. "
            "Choose its queues with -Q, or map them to one partition, including any that worker_direct adds"
        )
    if len(common) > 1:
        raise ImproperlyConfigured(
            f"queue {next(iter(places))} is spread over several partitions, and each needs its own workers. "
            f"Add --partition with one of {', '.join(common)}"
        )
    return common[0]


def validate_placement(
    queues: Iterable[Queue],
    settings: Settings,
    placement: WorkerPlacement,
    connection: Connection,
    *,
    is_added: bool = False,
) -> None:
    """Check that a worker can consume some queues, and log those that it drains.

    Args:
        queues: The queues.
        settings: The worker's settings.
        placement: A result of :func:`place_in_partition`.
        connection: Has the mapping.
        is_added: Whether remote control adds the queues. It may address all workers, so it never starts a drain.

    Raises:
        ImproperlyConfigured: A queue is in another partition, or has an option that cannot span its partitions.
    """
    partition_map = get_partition_map(connection)
    for queue in _get_lists(queues):
        validate_spread_queue(queue, settings, partition_map)
        partitions = partition_map.get_partitions(queue.name)
        if placement.partition in partitions:
            continue
        if is_added or not placement.may_drain:
            raise ImproperlyConfigured(
                f"this worker can consume only the queues of partition {placement.partition}, "
                f"but {queue.name} is in {', '.join(partitions)}"
            )
        logger.warning(
            "Draining queue %s in partition %s. Its new jobs go to %s, and need other workers",
            queue.name,
            placement.partition,
            ", ".join(partitions),
        )


def validate_spread_queue(queue: Queue, settings: Settings, partition_map: PartitionMap) -> None:
    """Raise ImproperlyConfigured if a queue is in several partitions, and has an option that holds only within one."""
    partitions = partition_map.get_partitions(queue.name)
    options = build_queue_options(queue, settings)
    tenant_rules = filter(None, [*options.tenant_limits.values(), options.tenant_default_limit])
    features = {
        "a single active consumer": options.single_active,
        "groups": options.ordered,
        "a limit": options.queue_limit and not can_span_partitions(options.queue_limit),
        "tenant limits": not all(map(can_span_partitions, tenant_rules)),
    }
    for feature, is_used in features.items():
        if is_used and len(partitions) > 1:
            rule = f"must be one partition: the queue has {feature}, which each partition would enforce separately"
            raise invalid_setting(f"{MAPPING_SETTING}[{queue.name!r}]", list(partitions), rule)
