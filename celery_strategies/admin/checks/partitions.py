"""System checks for the partitions of a cluster."""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import count

import kombu
from celery import Celery

from celery_strategies.admin.formatting import format_count
from celery_strategies.admin.snapshot import Partition, Snapshot
from celery_strategies.broker.models import LimitId
from celery_strategies.broker.operations import diagnostics
from celery_strategies.checks.registry import Finding, register
from celery_strategies.cluster.nodes import CLUSTER_ERRORS, Address, Cluster, get_slot
from celery_strategies.cluster.partitions import DEFAULT_PARTITION, PartitionMap
from celery_strategies.cluster.placement import validate_spread_queue
from celery_strategies.cluster.routes import find_spanning_limits
from celery_strategies.cluster.stores import PartitionStore, get_cluster
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import Settings


@register("fleet")
def check_partition_placement(
    app: Celery, settings: Settings, store: PartitionStore, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report the settings that cannot span partitions, and how the partitions are placed on the shards."""
    if (partition_map := store.partitions.map) is None:
        return
    if partition_map.by_queue:
        yield from _check_coverage(store)
    errors = list(find_spanning_limits(app, settings.limits, partition_map))
    for name in partition_map.by_queue:
        try:
            queue = app.amqp.queues.get(name) or kombu.Queue(name)
            validate_spread_queue(queue, settings, partition_map)
        except ImproperlyConfigured as error:
            errors.append(error)
    for invalid in errors:
        yield Finding("settings", invalid.message, "correct the setting")
    try:
        yield from _check_shards(get_cluster(app.connection_for_read()), partition_map, snapshot)
    except CLUSTER_ERRORS as error:
        raise StrategiesError(f"Redis is unreachable: {error}") from None


def _check_coverage(store: PartitionStore) -> Iterator[Finding]:
    """Warn if the loss of one shard stops a whole cluster."""
    message = "all partitions stop while any shard has no primary"
    if (is_required := diagnostics.requires_full_coverage(store)) is None:
        message = f"cannot check whether {message}, because Redis refuses CONFIG"
    if is_required is not False:
        yield Finding.warning("partitions", message, "set cluster-require-full-coverage to no")


def _check_shards(
    cluster: Cluster, partition_map: PartitionMap, snapshot: Snapshot
) -> Iterator[Finding]:
    """Warn about shards that have several busy partitions, and about those that have a partition but no replica."""
    shards, names_by_primary = cluster.get_shards(), defaultdict[Address, list[str]](list)
    mapped = {name for names in partition_map.by_queue.values() for name in names}
    for name in partition_map.names:
        primary = cluster.get_primary(get_slot(partition_map.get_key_prefix(name)))
        # The default partition may have nothing but remote control and events.
        is_busy = name in mapped or snapshot.partitions[name].workers
        names_by_primary[primary] += [name] if is_busy else []
    for primary, names in names_by_primary.items():
        if len(names) > 1:
            renamed = next(name for name in reversed(names) if name != DEFAULT_PARTITION)
            slot = get_slot(partition_map.get_key_prefix(renamed))
            hint = f"add a shard, and move hash slot {slot} of {renamed} there"
            if free := [each for each in shards if not names_by_primary.get(each)]:
                better = _find_name(cluster, renamed, free[0])
                hint = f"move hash slot {slot} of {renamed} to {free[0]}, or rename the partition to {better}"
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
    return next(each for each in candidates if cluster.get_primary(get_slot(each)) == primary)


@register("jobs")
def check_partition_health(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the partitions that are unreachable, have jobs that were left behind, or lack workers or a setting."""
    for name, partition in snapshot.partitions.items():
        if partition.snapshot is None:
            message = f"partition {name} is unreachable: {partition.error}"
            hint = "check its shard, and finish any resharding with `redis-cli --cluster fix`"
            yield Finding("partitions", message, hint)
            continue
        # The default partition may have stock workers, or no queue that is in use.
        if name != DEFAULT_PARTITION and partition.queues and not partition.workers:
            queues = [partition.snapshot.queues[queue] for queue in partition.queues]
            jobs = sum(queue.counts.backlog + queue.counts.scheduled for queue in queues)
            hint = f"start one with -Q {','.join(partition.queues)} --partition {name}"
            yield Finding(
                "partitions", f"partition {name} has {format_count(jobs)} and no worker", hint
            )
        for former in sorted(partition.snapshot.queues.keys() - {*partition.queues}):
            yield from _check_drain(partition, former)
        if partition.queues and partition.snapshot.retention != snapshot.retention:
            message = (
                f"partition {name} has another retention of failed jobs than the default partition"
            )
            yield Finding("partitions", message, "set it again with `celery strategies retention`")
        yield from _check_pauses(snapshot, partition)
    yield from _check_header_limits(snapshot)


def _check_header_limits(snapshot: Snapshot) -> Iterator[Finding]:
    """Warn about tenants whose jobs set a fixed limit in several partitions, although producers keep them in one."""
    for name in snapshot.queues:
        places = Counter(
            tenant.name
            for part in snapshot.parts.values()
            if name in part.queues
            for tenant in part.queues[name].tenants.values()
            if tenant.limits[1].is_from_header and tenant.limits[1].percent is None
        )
        if count := sum(number > 1 for number in places.values()):
            message = (
                f"the jobs of {format_count(count, 'tenant')} in {name} set a concurrency limit, "
                "but are in several partitions, each of which applies it separately"
            )
            hint = "give all producers the same settings and mapping, or use a percentage"
            yield Finding.warning("partitions", message, hint)


def get_drain_command(partition: Partition, queue: str) -> str:
    """Return the command that runs the jobs which a queue has left in a former partition."""
    return f"celery worker -P strategies -Q {shlex.quote(queue)} --partition {partition.name}"


def _check_drain(partition: Partition, name: str) -> Iterator[Finding]:
    """Report what a queue has left in a former partition, or that its workers there can stop."""
    assert partition.snapshot is not None
    queue = partition.snapshot.queues[name]
    workers = ", ".join(worker.name for worker in queue.consumers + queue.standby)
    if name in partition.left_behind:
        counts = queue.counts
        message = (
            f"{name} is no longer mapped to partition {partition.name}, but has jobs there: "
            f"{counts.backlog:,} waiting, {counts.scheduled:,} scheduled, {counts.running:,} running"
        )
        if unreported := partition.unreported[name]:
            message += f", {unreported:,} failed whose results and chords are pending"
        hint = f"keep {workers} running" if workers else get_drain_command(partition, name)
        yield Finding("partitions", message, hint, is_error=not workers)
    elif workers:
        message = f"{name} is drained in partition {partition.name}"
        if queue.counts.failed:
            message += f", apart from {format_count(queue.counts.failed, 'failed job')} that a retry would run there"
        hint = f"once all producers have the new mapping, {workers} can stop consuming {name}"
        yield Finding.warning("partitions", message, hint)


def _check_pauses(snapshot: Snapshot, partition: Partition) -> Iterator[Finding]:
    """Report the pauses that a partition lacks, because it was added or was unreachable when they began."""
    assert partition.snapshot is not None
    own = _get_pauses(partition.snapshot)
    for limit_id, name in _get_pauses(snapshot).items():
        if limit_id not in own and limit_id.queue in (None, *partition.queues) and partition.queues:
            message = f"{name} is paused, but not in partition {partition.name}"
            yield Finding("partitions", message, "pause or resume it again")


def _get_pauses(snapshot: Snapshot) -> dict[LimitId, str]:
    """Return the names of the paused queues, tenants and tasks."""
    return {each.id: each.name for each in snapshot.get_active_limits() if each.paused_until}
