"""The system checks of a cluster's settings and shards."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import count
from typing import cast

from celery import Celery
from kombu import Queue

from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.contrib.cluster.nodes import CLUSTER_ERRORS, Address, Cluster, get_slot
from celery_strategies.contrib.cluster.partitions import PartitionMap
from celery_strategies.contrib.cluster.placement import validate_spread_queue
from celery_strategies.contrib.cluster.routes import find_spanning_limits
from celery_strategies.contrib.cluster.stores import ClusterPartitions
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import Settings
from celery_strategies.settings.models import DEFAULT_PARTITION
from celery_strategies.worker.checks import Finding


def check_placement(
    app: Celery, settings: Settings, store: PartitionStore, with_workers: Collection[str]
) -> Iterator[Finding]:
    """Check the mapping against the settings and the shards, given the partitions that have workers."""
    partitions = cast("ClusterPartitions", store.partitions)
    partition_map = partitions.map
    if partition_map.by_queue:
        yield from _check_coverage(store)
    errors = list(find_spanning_limits(app, settings.limits, partition_map))
    for name in partition_map.by_queue:
        try:
            queue = app.amqp.queues.get(name) or Queue(name)
            validate_spread_queue(queue, settings, partition_map)
        except ImproperlyConfigured as error:
            errors.append(error)
    for invalid in errors:
        yield Finding("settings", invalid.message, "correct the setting")
    try:
        yield from _check_shards(partitions.cluster, partition_map, with_workers)
    except CLUSTER_ERRORS as error:
        raise StrategiesError(f"Redis is unreachable: {error}") from None


def _check_coverage(store: PartitionStore) -> Iterator[Finding]:
    """Warn if the loss of one shard stops a whole cluster."""
    message = "all partitions stop while any shard has no primary"
    [reply] = store.connection.pipeline(("CONFIG", "GET", "cluster-require-full-coverage"))
    if is_refused := not isinstance(reply, list):  # As by managed services.
        message = f"cannot check whether {message}, because Redis refuses CONFIG"
    if is_refused or b"yes" in reply:
        yield Finding.warning("partitions", message, "set cluster-require-full-coverage to no")


def _check_shards(
    cluster: Cluster, partition_map: PartitionMap, with_workers: Collection[str]
) -> Iterator[Finding]:
    """Warn about shards that have several busy partitions, and about those that have a partition but no replica."""
    shards = cluster.get_shards()
    names_by_primary = defaultdict[Address, list[str]](list)
    mapped = {name for names in partition_map.by_queue.values() for name in names}
    for name in partition_map.names:
        primary = cluster.get_primary(get_slot(partition_map.get_key_prefix(name)))
        # The default partition may have nothing but remote control and events.
        is_busy = name in mapped or name in with_workers
        names_by_primary[primary] += [name] if is_busy else []
    for primary, names in names_by_primary.items():
        if len(names) > 1:
            renamed = next(name for name in reversed(names) if name != DEFAULT_PARTITION)
            slot = get_slot(partition_map.get_key_prefix(renamed))
            hint = f"add a shard, and move hash slot {slot} of {renamed} there"
            if free := [shard for shard in shards if not names_by_primary.get(shard)]:
                better = _find_name(cluster, renamed, free[0])
                hint = f"move hash slot {slot} of {renamed} to {free[0]}, or rename the partition to {better}"
                hint += " and drain the old one"
            message = (
                f"the partitions {', '.join(names)} share the shard {primary}, and so one CPU core"
            )
            yield Finding.warning("partitions", message, hint)
        if not shards[primary].replicas:
            message = f"the shard {primary} has no replica, so its partitions stop when it fails"
            yield Finding.warning("partitions", message, "add a replica")


def _find_name(cluster: Cluster, name: str, primary: Address) -> str:
    """Return a name like *name* whose hash slot belongs to a primary."""
    candidates = (f"{name}-{number}" for number in count(1))
    return next(
        candidate for candidate in candidates if cluster.get_primary(get_slot(candidate)) == primary
    )
