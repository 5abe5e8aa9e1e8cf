"""Check the names in a target. A snapshot is taken only for a name that seems mistyped, or a resumed task."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from celery import Celery

from celery_strategies.admin.collect.read import (
    collect_snapshot,
    find_excluded_queues,
    get_own_priorities,
    require_queue,
)
from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.formatting import build_command
from celery_strategies.admin.limit_overrides import describe_skipped_queues
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import LimitId, QueueSpec
from celery_strategies.broker.models.ids import Target, normalize_tenant
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.limits import get_limits, get_overrides
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.errors import StrategiesError, find_near_name, suggest_name
from celery_strategies.publishing.limits import get_limit_names, matches_limit_name
from celery_strategies.settings import ALL_TENANTS, load_settings, read_settings


def find_stores(
    app: Celery,
    store: PartitionStore,
    target: Target,
    *,
    is_limit: bool = False,
    is_undo: bool = False,
) -> list[PartitionStore]:
    """Return the partitions in which to change a target. Raise StrategiesError if it does not exist.

    A tenant's pause, limit or weight can be undone even in a queue that has since been excluded from fair share. Jobs
    that were classified before may still wait for that.
    """
    queue, tenant, task = target
    if task:
        (_require_task_limit if is_limit else _require_task)(app, store, task)
    if queue is None:
        return store.partitions.get_all()
    require_queue(app, store, queue)
    stores = store.partitions.get_mapped(queue)
    spec = QueueSpec(queue, get_own_priorities(app, store, queue))
    # A former partition may still have jobs of the queue, or a pause that would apply if the queue returns.
    for other_store in set(store.partitions.get_all()).difference(stores):
        with suppress(ConnectionLost):
            if queue in queries.get_queue_options(other_store) or queries.find_used_queues(
                other_store, [spec]
            ):
                stores.append(other_store)
    # A partition that is down must not keep the change from the others.
    readable = list(filter(_is_reachable, stores)) if tenant is not None else []
    if tenant is not None and queue in find_excluded_queues(app, readable):
        if not is_undo:
            raise StrategiesError(
                f"{queue} is excluded from fair share, so a tenant's pause, limit or weight would have no effect there"
            )
    elif (
        tenant not in (None, ALL_TENANTS)
        and readable == stores
        and not _find_tenant_queues(stores, queue)
    ):
        raise StrategiesError(
            f"{queue} has no tenants yet: start its workers with -P strategies and strategies_fair_share"
        )
    return stores


def _is_reachable(store: PartitionStore) -> bool:
    """Return False for a partition of a cluster that does not answer. A single server raises at its next command."""
    try:
        return store.partition is None or bool(store.get_time())
    except ConnectionLost:
        return False


def check_tenant(app: Celery, stores: list[PartitionStore], target: Target) -> str | None:
    """Return a warning if a change for a tenant skips some queues, or if the tenant has no jobs."""
    if (tenant := target.tenant) is None:
        return None
    skipped = None if target.queue else describe_skipped_queues(find_excluded_queues(app, stores))
    if tenant == ALL_TENANTS:
        return skipped
    if not (queues := _find_tenant_queues(stores, target.queue)):
        # With a queue, find_stores() has let only an undo get here.
        return (
            None
            if target.queue
            else skipped or "this has no effect until a worker runs with fair share"
        )
    running = _find_running_tenants(stores, target.queue)
    if tenant in running or _has_backlog(queues, tenant):
        return skipped
    known = running.union(*(queries.sample_tenants(store, name)[0] for store, name in queues))
    near = find_near_name(tenant, known - {tenant}, 0.6)
    hint = f"; did you mean {near}?" if near else ""
    if "*" in tenant:
        hint = ". A tenant's name is not a pattern, so name each tenant"
    if skipped:
        return f"{skipped}. {tenant} has no queued or running jobs in any other queue{hint}"
    return f"{tenant} has no queued or running jobs in {target.queue or 'any queue'}{hint}"


def _find_running_tenants(stores: list[PartitionStore], queue: str | None) -> set[str | None]:
    """Return the tenants that have running jobs, in all queues or in one."""
    return {
        job.tenant
        for store in stores
        for worker in get_workers(store, 0)
        for job in worker.running_jobs
        if queue in (None, job.queue)
    }


def _has_backlog(queues: list[tuple[PartitionStore, str]], tenant: str) -> bool:
    return any(store.count_backlog(name, [0], tenant).total for store, name in queues)


def expand_wildcard(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of ``Client.set_limit`` for an operator's options, in which ``*`` stands for each tenant."""
    arguments = dict(options)
    if arguments.get("tenant") == ALL_TENANTS:
        del arguments["tenant"]
        arguments["each_tenant"] = True
    return arguments


def reject_wildcard(stores: list[PartitionStore], target: Target) -> None:
    """Raise ValueError for the tenant ``*``, unless a tenant of that name has jobs."""
    if (tenant := target.tenant) != normalize_tenant(ALL_TENANTS):
        return
    stores = list(filter(_is_reachable, stores))
    queues = _find_tenant_queues(stores, target.queue)
    if not (tenant in _find_running_tenants(stores, target.queue) or _has_backlog(queues, tenant)):
        raise ValueError("'*' stands for all tenants only in a limit. Name one tenant")


def check_resumed(
    app: Celery, stores: list[PartitionStore], target: Target, now: float
) -> str | None:
    """Return a warning if a paused queue or a back-off still holds back the jobs of a resumed tenant or task."""
    notes = set[str]()
    if target.task and target.task not in app.tasks and _has_backoffs(app, stores[0]):
        import_task_names(app)
    for store in stores:
        if target.tenant:
            notes.update(
                f"queue {limit.id.queue} is still paused"
                for limit in get_overrides(store, now).values()
                if limit.id.scope == "queue"
                and limit.paused_until
                and target.queue in (None, limit.id.queue)
            )
        elif target.task and target.task in app.tasks:
            names = get_limit_names(app.tasks[target.task], read_settings(app.conf)[0].limits)
            notes.update(
                f"its limit is still backing off: `{build_command('set-limit', task=limit.id.name)} --reset` ends that"
                for limit in get_limits(store, list(map(LimitId.for_task, names)), now).values()
                if limit.backoff_until
            )
    return "; ".join(sorted(notes)) or None


def _has_backoffs(app: Celery, store: PartitionStore) -> bool:
    """Return whether any back-off holds jobs. Only then is it worth importing the app's tasks to see whose it is."""
    return any(limit.backoff_until for limit in collect_snapshot(app, store).task_limits.values())


def _find_tenant_queues(
    stores: list[PartitionStore], queue: str | None
) -> list[tuple[PartitionStore, str]]:
    """Return the partitions and names of the queues that have tenants: of all, or of one."""
    return [
        (store, name)
        for store in stores
        for name, options in queries.get_queue_options(store).items()
        if options.tenant_header and queue in (None, name)
    ]


def _require_task(app: Celery, store: PartitionStore, task: str) -> None:
    """Raise StrategiesError unless the app or a worker knows a task, it has run, or it is paused."""
    # The workers first, because importing the tasks also loads Django's apps.
    for partition_store in store.partitions.get_mapped():
        with suppress(ConnectionLost):
            if any(task in worker.task_names for worker in get_workers(partition_store, 0)):
                return
    if task not in (known := import_task_names(app)):
        known.update(filter(None, collect_snapshot(app, store).tasks))
    if task not in known:
        raise StrategiesError(f"unknown task {task}; {suggest_name(task, known)}")


def _require_task_limit(app: Celery, store: PartitionStore, name: str) -> None:
    """Raise StrategiesError unless a task of the app declares a limit, or it is in use."""
    tasks = import_task_names(app)
    configured = load_settings(app.conf).limits
    known = {
        limit_name for task in tasks for limit_name in get_limit_names(app.tasks[task], configured)
    }
    if not any(matches_limit_name(name, limit_name) for limit_name in known):
        limits = collect_snapshot(app, store).task_limits.values()
        known.update(limit.name for limit in limits if not limit.id.paused_task)
        if name in tasks and name not in known:
            raise StrategiesError(
                _describe_limits(name, get_limit_names(app.tasks[name], configured))
            )
        if name not in known:
            raise StrategiesError(f"unknown task limit {name}; {suggest_name(name, known)}")


def _describe_limits(task: str, limit_names: list[str]) -> str:
    """Say how to limit a task that has no limit of its own name."""
    if limit_names:
        return f"task {task} has no limit of that name. Pass one of its limits: {', '.join(limit_names)}"
    return (
        f"task {task} has no limit to override. Give it a @limit or an entry in strategies_limits['tasks'], and "
        f"restart the workers. Until then, limit its queue with --queue, or run `{build_command('pause', task=task)}`"
    )
