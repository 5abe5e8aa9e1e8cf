"""Translate a worker's settings and Kombu queues into the queues and options that the broker needs."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from kombu import Connection, Queue

from celery_strategies.broker.connect import get_kombu_names
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.cluster.partitions import (
    DEFAULT_PARTITION,
    MAPPING_SETTING,
    NEEDS_CLUSTER,
    PartitionMap,
    get_partition_map,
)
from celery_strategies.errors import ImproperlyConfigured, invalid_setting, truncate_line
from celery_strategies.settings import LimitRule, Settings


def resolve_queues(
    queues: Iterable[Queue], settings: Settings, priority_steps: Sequence[int]
) -> dict[QueueSpec, QueueOptions]:
    """Return the options of each queue, ordered by rank. Queues of equal rank keep their order.

    Args:
        queues: The queues to consume.
        settings: The worker's settings.
        priority_steps: The priorities for which the Kombu channel has lists.
    """
    resolved = {}
    for queue in sorted(queues, key=lambda queue: settings.ranks.get(queue.name, math.inf)):
        spec = QueueSpec(queue.name, settings.get_priority_steps(queue, priority_steps))
        resolved[spec] = build_queue_options(queue, settings)
    return resolved


def is_broadcast(queue: Queue) -> bool:
    """Return whether a queue is bound to a fanout exchange, whose messages Kombu sends with Pub/Sub."""
    exchanges = [queue.exchange, *(binding.exchange for binding in queue.bindings)]
    return any(exchange and exchange.type == "fanout" for exchange in exchanges)


def validate_queue_names(
    queues: Collection[Queue], settings: Settings, connection: Connection
) -> None:
    """Raise ImproperlyConfigured if a custom ``sep`` gives a queue the name of another queue's priority list.

    An invalid ``x-max-priority`` raises the same error.
    """
    keys = Keys(get_kombu_names(connection)._replace(global_keyprefix=""))
    names = {queue.name for queue in queues}
    steps = (connection.transport_options or {}).get("priority_steps")
    for queue in queues:
        for priority in filter(None, settings.get_priority_steps(queue, steps)):
            if (other := keys.kombu_list(queue.name, priority)) in names:
                rule = f"makes queue {other!r} the list for priority {priority} of queue {queue.name!r}: rename one"
                raise invalid_setting("broker_transport_options['sep']", keys.names.sep, rule)


def select_partition(
    queues: Iterable[Queue], settings: Settings, connection: Connection
) -> str | None:
    """Return the partition of a cluster that a worker with these queues serves, or None on a single server.

    Raises:
        ImproperlyConfigured: The partition in the settings is unknown, or the settings name none and the queues have
            not exactly one in common.
    """
    partition_map = get_partition_map(connection)
    if settings.partition is not None:
        if partition_map is None:
            raise invalid_setting("strategies_partition", settings.partition, NEEDS_CLUSTER)
        if settings.partition not in partition_map.names:
            rule = f"must be one of {', '.join(partition_map.names)}: see {MAPPING_SETTING}"
            raise invalid_setting("strategies_partition", settings.partition, rule)
    if partition_map is None or settings.partition is not None:
        return settings.partition
    places = {
        queue.name: partition_map.get_partitions(queue.name)
        for queue in queues
        if not is_broadcast(queue)
    }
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


def validate_partition_queues(
    queues: Iterable[Queue], settings: Settings, connection: Connection
) -> None:
    """Raise ImproperlyConfigured unless the queues can be consumed in the partition that the settings name."""
    partition_map = get_partition_map(connection)
    for queue in queues:
        if partition_map is None or is_broadcast(queue):
            continue
        validate_spread_queue(queue, settings, partition_map)
        partitions = partition_map.get_partitions(queue.name)
        if settings.partition not in partitions:
            raise ImproperlyConfigured(
                f"this worker can consume only the queues of partition {settings.partition}, "
                f"but {queue.name} is in {', '.join(partitions)}"
            )


def validate_spread_queue(queue: Queue, settings: Settings, partition_map: PartitionMap) -> None:
    """Raise ImproperlyConfigured if a queue is in several partitions, and has an option that holds only within one."""
    partitions, options = (
        partition_map.get_partitions(queue.name),
        build_queue_options(queue, settings),
    )
    features = {
        "a single active consumer": options.single_active,
        "groups": options.ordered,
        "a limit": options.queue_limit,
        "tenant limits": options.tenant_limits or options.tenant_default_limit,
    }
    for feature, is_used in features.items() if len(partitions) > 1 else ():
        if is_used:
            rule = f"must be one partition: the queue has {feature}, which each partition would enforce separately"
            raise invalid_setting(f"{MAPPING_SETTING}[{queue.name!r}]", list(partitions), rule)


def build_queue_options(queue: Queue, settings: Settings) -> QueueOptions:
    """Return the fair share, limit and ordering options that the settings give a queue."""
    limits, share_by_time = settings.limits, settings.fair_share_by == "time"
    options = QueueOptions(
        single_active=queue.name in settings.single_active_consumer
        or bool((queue.queue_arguments or {}).get("x-single-active-consumer")),
        queue_limit=limits.queues.get(queue.name),
    )
    if settings.group_mode:
        return replace(
            options,
            tenant_header=settings.group_key_header,
            share_by_time=share_by_time,
            ordered=True,
            tenant_default_limit=LimitRule(concurrency=1),
        )
    if settings.fair_share or limits.tenants or limits.tenant_default:
        return replace(
            options,
            tenant_header=settings.fair_key_header,
            weight_header=settings.fair_weight_header,
            share_by_time=share_by_time,
            tenant_limits=dict(limits.tenants),
            tenant_default_limit=limits.tenant_default,
        )
    return options
