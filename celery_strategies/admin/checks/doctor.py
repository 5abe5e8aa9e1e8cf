"""System checks for the settings, the Redis server and the queues."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

import kombu
from celery import Celery

from celery_strategies.admin.checks.crowding import check_crowding
from celery_strategies.admin.checks.findings import Finding
from celery_strategies.admin.checks.order import check_order
from celery_strategies.admin.checks.partitions import (
    check_partition_health,
    check_partition_placement,
)
from celery_strategies.admin.checks.versions import check_versions
from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.formatting import format_count, format_duration, format_tenant
from celery_strategies.admin.repair import repair_store
from celery_strategies.admin.snapshot import Partition, Queue, Snapshot, Worker
from celery_strategies.broker.connection import OutOfMemoryError, ResponseError
from celery_strategies.broker.models import STARVATION_REMEDY, QueueOptions
from celery_strategies.broker.operations import diagnostics
from celery_strategies.broker.pool import MAX_POOL_SIZE
from celery_strategies.broker.queues import build_queue_options
from celery_strategies.cluster.partitions import DEFAULT_PARTITION
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.consumer.queues import validate_strategy
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, Settings, read_settings
from celery_strategies.worker.differences import find_differences

#: About how many connections a worker has besides those of its slots, and the most that a pool's slots share.
WORKER_CONNECTIONS = 9
MAX_SLOT_CONNECTIONS = {
    **dict.fromkeys(("threads", "gevent", "eventlet"), MAX_POOL_SIZE),
    "asyncio": 8,
}
MAX_CLIENTS_HINT = "raise maxclients, or run fewer workers with more slots each"


def run_checks(app: Celery) -> Iterator[Finding]:
    """Check an app's settings, its Redis server and its queues.

    Args:
        app: The Celery app.

    Yields:
        Each problem found. An unusable broker is a finding, not an exception.
    """
    settings, errors = read_settings(app.conf)
    yield from _check_app(app, settings, errors)
    for difference in find_differences(app, settings):
        yield Finding("compatibility", *difference, is_error=False)
    yield from check_versions()
    try:
        with connect(app) as store:
            if store.partitions.map is None:
                yield from _check_store(store)
            snapshot = collect_snapshot(app, store, thorough=True)
            if store.partitions.map is None:
                yield from _check_connections(store, snapshot.workers)
                yield from _check_consumers(app, snapshot)
            else:
                yield from check_partition_placement(app, settings, store.partitions.map, snapshot)
                yield from check_partition_health(snapshot)
                if store.partitions.map.by_queue:
                    yield from _check_coverage(store)
                names = {worker.name for worker in snapshot.workers}
                for partition in snapshot.partitions.values():
                    yield from _check_partition_server(app, store, partition, names)
            yield from _check_priorities(app, settings, snapshot)
            yield from check_order(app, settings, snapshot)
            for queue in snapshot.queues.values():
                yield from _check_queue(settings, queue)
            yield from check_jobs(snapshot)
    except (StrategiesError, ImproperlyConfigured) as error:
        is_crowded = "max number of clients" in str(error)
        hint = MAX_CLIENTS_HINT if is_crowded else "check broker_url and the server"
        yield Finding("broker", str(error), hint)


def _check_app(
    app: Celery, settings: Settings, errors: list[ImproperlyConfigured]
) -> Iterator[Finding]:
    """Report the errors in the settings, and what else would keep a worker from starting."""
    for invalid in errors:
        yield Finding("settings", invalid.message, "correct the setting")
    try:
        app.loader.import_default_modules()
    except Exception as error:  # From the user's modules. The other checks do not need them.
        yield Finding(
            "settings", f"cannot import the task modules: {error!r}", "correct the import"
        )
    try:
        validate_strategy(app.amqp.queues.values(), settings)
    except ImproperlyConfigured as invalid:
        yield Finding("settings", invalid.message, "correct the strategy")


def _check_store(store: PartitionStore) -> Iterator[Finding]:
    """Check the server, the permissions and the keys of a single server, or of one partition."""
    yield from _check_server(store)
    yield from _check_permissions(store)
    for problem in repair_store(store, dry_run=True):
        yield Finding("keys", problem, "celery strategies repair")


def _check_coverage(store: PartitionStore) -> Iterator[Finding]:
    """Warn if the loss of one shard stops a whole cluster."""
    message = "all partitions stop while any shard has no primary"
    if (is_required := diagnostics.requires_full_coverage(store)) is None:
        message = f"cannot check whether {message}, because Redis refuses CONFIG"
    if is_required is not False:
        yield Finding(
            "partitions", message, "set cluster-require-full-coverage to no", is_error=False
        )


def _check_partition_server(
    app: Celery, store: PartitionStore, partition: Partition, own_workers: Collection[str]
) -> Iterator[Finding]:
    """Run the checks of a single server on a partition, unless it is unreachable."""
    if partition.snapshot is None:
        return
    own_store = store.partitions.get(partition.name)
    findings = [*_check_store(own_store), *_check_connections(own_store, partition.workers)]
    # Stock workers read only the default partition. check_partition_health() reports a partition without any worker.
    if partition.name == DEFAULT_PARTITION or partition.workers:
        queues = {name: partition.snapshot.queues[name] for name in partition.queues}
        findings += _check_consumers(
            app, replace(partition.snapshot, queues=queues), partition.name, own_workers
        )
    for finding in findings:
        yield replace(finding, message=f"partition {partition.name}: {finding.message}")


def _check_server(store: PartitionStore) -> Iterator[Finding]:
    """Check the server's version, role, eviction policy and persistence."""
    try:
        info = diagnostics.get_server_info(store)
    except ResponseError:
        message = "cannot check the version, role, eviction policy, disk and connections, because Redis refuses INFO"
        hint = "allow INFO, or make sure that maxmemory-policy is noeviction"
        yield Finding("server", message, hint, is_error=False)
        return
    if tuple(map(int, info.version.split(".")[:2])) < (6, 2):
        yield Finding("server", f"Redis {info.version} is too old", "upgrade to Redis 6.2 or later")
    if info.replica_of:
        yield Finding("server", "this Redis is a replica", f"use its primary, {info.replica_of}")
    if eviction := info.describe_eviction():
        message = f"maxmemory-policy is {info.eviction_policy}: a full Redis {eviction}"
        loses_jobs = info.has_memory_limit and info.eviction_policy.startswith("allkeys")
        yield Finding("memory", message, "set it to noeviction", is_error=loses_jobs)
    if info.persistence_failed:
        yield Finding("disk", "Redis cannot write to disk", "free disk space; see the Redis log")


def _check_connections(store: PartitionStore, workers: Iterable[Worker]) -> Iterator[Finding]:
    """Warn if the server has too few connections left for a deploy that starts new workers before the old ones stop."""
    try:
        info = diagnostics.get_server_info(store)
    except ResponseError:
        return  # _check_server() reports that.
    needed = sum(
        WORKER_CONNECTIONS + min(each.slots, MAX_SLOT_CONNECTIONS.get(each.pool or "", each.slots))
        for each in workers
        if each.is_alive
    )
    if info.max_clients and max(info.clients, needed) + needed > info.max_clients:
        message = (
            f"Redis has {info.clients:,} connections, and maxclients is {info.max_clients:,}. The workers need about "
            f"{needed:,}, and as many again while a deploy replaces them"
        )
        yield Finding("connections", message, MAX_CLIENTS_HINT, is_error=False)


def _check_permissions(store: PartitionStore) -> Iterator[Finding]:
    """Check that Redis accepts the commands that workers use."""
    try:
        diagnostics.probe_worker_commands(store)
    except OutOfMemoryError:
        message = "Redis is out of memory and refuses new jobs"
        yield Finding("memory", message, "raise maxmemory, or start more workers")
    except ResponseError as error:
        hint = "allow all commands for the user in broker_url; ACL LOG shows what was denied"
        yield Finding("permissions", f"Redis refused a command that workers need: {error}", hint)
    try:
        diagnostics.probe_client_tracking(store)
    except ResponseError as error:
        message = f"idle workers must poll: {error}"
        yield Finding(
            "permissions", message, "allow HELLO, CLIENT TRACKING and BZPOPMIN", is_error=False
        )


def _check_consumers(
    app: Celery, snapshot: Snapshot, partition: str | None = None, own_workers: Collection[str] = ()
) -> Iterator[Finding]:
    """Report queues that have jobs but no consumer, or jobs that their stock workers cannot see.

    On a cluster, *snapshot* is that of *partition*, and *own_workers* has the names of the workers of all partitions.
    """
    unconsumed = [
        queue
        for queue in snapshot.queues.values()
        if not queue.consumers
        and (snapshot.count_ready_jobs(queue) or queue.hidden_from_stock_workers)
    ]
    if not unconsumed:
        return
    stock_queues = (
        _find_stock_queues(app, own_workers) if partition in (None, DEFAULT_PARTITION) else set()
    )
    options = f" --partition {partition}" if partition else ""
    for queue in unconsumed:
        name = queue.name
        if name in stock_queues and queue.hidden_from_stock_workers:
            hidden = format_count(queue.hidden_from_stock_workers)
            message = f"only stock workers consume {name}, and they cannot see {hidden}"
            yield Finding("consumers", message, f"celery strategies rollback --queue {name}")
        elif name not in stock_queues and snapshot.count_ready_jobs(queue):
            yield Finding(
                "consumers", f"no worker consumes {name}", f"start one with -Q {name}{options}"
            )


def _find_stock_queues(app: Celery, own_workers: Collection[str]) -> set[str]:
    """Return the queues of the workers that answer remote control, except for those of *own_workers*."""
    replies = app.control.inspect(timeout=1).active_queues() or {}
    return {
        queue["name"]
        for worker, queues in replies.items()
        if worker not in own_workers
        for queue in queues or ()
    }


def _check_priorities(app: Celery, settings: Settings, snapshot: Snapshot) -> Iterator[Finding]:
    """Report jobs in priority lists that a worker with this app's settings does not consume."""
    with app.connection_for_read() as connection:
        steps = (connection.transport_options or {}).get("priority_steps", DEFAULT_PRIORITY_STEPS)
    for queue in snapshot.queues.values():
        consumed = settings.get_priority_steps(app.amqp.queues.get(queue.name, queue.name), steps)
        for job_list in queue.kombu_lists:
            if job_list.priority not in consumed:
                jobs = f"{format_count(job_list.length)} with priority {job_list.priority}"
                message = f"{queue.name} has {jobs}, which no worker consumes"
                hint = "strategies_priority_levels must be the same for producers and workers"
                yield Finding("priorities", message, hint)


def _check_queue(settings: Settings, queue: Queue) -> Iterator[Finding]:
    """Warn about workers whose settings differ from this app's, and about jobs without a tenant."""
    if settings.fair_share and queue.consumers and not queue.has_tenants:
        message = f"the workers of {queue.name} do not use fair share, but this app enables it"
        yield Finding("fair share", message, "restart them with the same settings", is_error=False)
    expected = build_queue_options(kombu.Queue(queue.name), settings)
    if queue.consumers and _normalize_limits(expected) != _normalize_limits(queue.options):
        message = f"the workers of {queue.name} and this app have different strategies_limits"
        hint = "use the same settings everywhere: those of the newest live worker apply"
        yield Finding("limits", message, hint, is_error=False)
    no_tenant = queue.tenants.get(None)
    if queue.has_tenants and no_tenant and no_tenant.backlog:
        message = f"{queue.name} has {format_count(no_tenant.backlog)} with no tenant"
        hint = "call celery_strategies.setup() in producers, and check what the tenant function returns"
        yield Finding("fair share", message, hint, is_error=False)


def check_jobs(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the tenants that crowd out others, the queues that starve or have stopped, and failures and retries.

    Args:
        snapshot: A recent snapshot.

    Yields:
        Each problem found.
    """
    yield from check_crowding(snapshot)
    for queue in snapshot.queues.values():
        if preferred := snapshot.get_starving_behind(queue):
            message = (
                f"{queue.name} is starving: no job has started for {format_duration(queue.stalled_seconds)}, "
                f"because the priority strategy serves {', '.join(preferred)} first"
            )
            yield Finding("starvation", message, STARVATION_REMEDY.format(queue=queue.name))
        yield from _check_stopped(queue)
        if queue.counts.failed:
            message = f"{queue.name} has {format_count(queue.counts.failed, 'failed job')}"
            if queue.failed_not_run:
                message += f", of which no worker could run {queue.failed_not_run:,}"
            if queue.failed_dropped:
                message += f", and the retention has dropped {queue.failed_dropped:,} more"
            hint = f"celery strategies jobs errors --queue {queue.name}"
            yield Finding("failed jobs", message, hint, is_error=False)
    for task in snapshot.tasks.values():
        if task.only_retries:
            message = (
                f"{task.name} keeps being retried, and none of its jobs has ended in five minutes"
            )
            hint = f"celery strategies jobs list --task {task.name}"
            yield Finding("retries", message, hint, is_error=False)


def _check_stopped(queue: Queue) -> Iterator[Finding]:
    """Report the ordered sequences of a queue that wait for an operator."""
    if tenants := [each.tenant for each in queue.stopped_sequences if each.has_failed]:
        message = f"{queue.name} has stopped at a failed job"
        if queue.has_tenants:
            more = f" and {len(tenants) - 1:,} more" if len(tenants) > 1 else ""
            message += f" for {format_tenant(tenants[0])}{more}"
        hint = f"celery strategies jobs list --queue {queue.name} --state failed"
        yield Finding("order", f"{message}: retry or delete it", hint)


def _normalize_limits(options: QueueOptions) -> object:
    """Return the configured limits in a comparable form. Floats are rounded, since Lua stores fewer digits."""
    limits = (options.queue_limit, options.tenant_default_limit, dict(options.tenant_limits))
    return json.loads(json.dumps(limits), parse_float=lambda text: round(float(text), 6))
