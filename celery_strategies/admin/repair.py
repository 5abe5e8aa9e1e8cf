"""Recover jobs that became unreachable because index keys were deleted or evicted."""

from __future__ import annotations

from celery.utils.functional import chunks

from celery_strategies.admin.collect import is_mapped_here
from celery_strategies.admin.formatting import format_count
from celery_strategies.broker import transfers
from celery_strategies.broker.operations import audit, maintenance, queries
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.store import Store
from celery_strategies.errors import truncate_line

#: Subqueues per script call.
REINDEX_BATCH_SIZE = 100


def repair_indexes(store: Store, *, dry_run: bool = False, actor: Actor | None = None) -> list[str]:
    """Rebuild the subqueue indexes, the wait lists, the job counters and the worker registry from the remaining keys.

    On a cluster, also finish the moves between partitions that were interrupted, and recover the jobs that dead
    workers hold in a former partition of their queue.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        dry_run: Only report problems. Wait lists and job counters are not checked in this mode.
        actor: Whom the audit log names if anything was repaired. By default, the user of this process.

    Returns:
        One line for each problem found.
    """
    problems = []
    for each in queries.get_partition_stores(store):
        label = f"partition {each.partition}: " if each.partition else ""
        problems += [label + problem for problem in repair_partition(each, dry_run=dry_run)]
    if problems and not dry_run:
        details = {"problems": truncate_line("; ".join(problems))}
        audit.add_entry(store, actor or Actor.for_current_user(), "repair", details)
    return problems


def repair_partition(store: Store, *, dry_run: bool) -> list[str]:
    """Do the work of :func:`repair_indexes` for one partition, or for a single server."""
    problems = _repair_remapping(store, dry_run=dry_run) if store.partition else []
    for queue, unindexed in sorted(maintenance.find_unindexed_subqueues(store).items()):
        batches = chunks(iter(unindexed), REINDEX_BATCH_SIZE)
        if count := sum(
            store.reindex_subqueues(queue, batch, dry_run=dry_run) for batch in batches
        ):
            problems.append(f"{queue}: unreachable jobs of {format_count(count, 'tenant')}")
        if not dry_run:
            store.unblock_tenants(queue)
        if not dry_run and (difference := store.reconcile_size(queue)):
            problems.append(f"{queue}: job counter off by {difference:,}")

    if worker_ids := maintenance.find_unregistered_workers(store):
        problems.append(f"{format_count(len(worker_ids), 'worker')} missing from the registry")
    if not dry_run:
        for worker_id in worker_ids:
            maintenance.register_as_expired(store, worker_id)
    return problems


def _repair_remapping(store: Store, *, dry_run: bool) -> list[str]:
    """Finish interrupted moves, and recover the dead workers of queues that have left: no other worker may remain."""
    problems = []
    if count := transfers.count_in_transit(store):
        problems.append(f"{format_count(count)} of an interrupted move")
        if not dry_run:
            transfers.deliver_outbox(store)
    dead = [
        worker.id
        for worker in queries.get_workers(store, queries.get_time_ms(store))
        if not worker.is_alive
        and not all(is_mapped_here(store, each.queue) for each in worker.reservations)
    ]
    if dead:
        workers = format_count(len(dead), "dead worker")
        problems.append(f"{workers} with jobs of queues that are now in other partitions")
    for worker_id in () if dry_run else dead:
        store.unregister(worker_id, only_if_stale=True)
    return problems
