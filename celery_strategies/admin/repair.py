"""Recover jobs that became unreachable because index keys were deleted or evicted."""

from __future__ import annotations

from celery.utils.functional import chunks

from celery_strategies.admin.formatting import format_count
from celery_strategies.broker.operations import audit, diagnostics, queries
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import truncate_line

#: Subqueues per script call.
REINDEX_BATCH_SIZE = 100


def repair_indexes(
    store: PartitionStore, *, dry_run: bool = False, actor: Actor | None = None
) -> list[str]:
    """Rebuild the subqueue indexes, the wait lists, the job counters and the worker registry from the remaining keys.

    Also resumes the ordered sequences that have stopped at a job which no longer exists.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        dry_run: Only report problems. Wait lists and job counters are not checked in this mode.
        actor: Whom the audit log names if anything was repaired. By default, the user of this process.

    Returns:
        One line for each problem found.
    """
    problems = []
    for each in store.partitions.get_all():
        label = f"partition {each.partition}: " if each.partition else ""
        problems += [label + problem for problem in repair_store(each, dry_run=dry_run)]
    if problems and not dry_run:
        details = {"problems": truncate_line("; ".join(problems))}
        audit.add_entry(store, actor or Actor.for_current_user(), "repair", details)
    return problems


def repair_store(store: PartitionStore, *, dry_run: bool) -> list[str]:
    """Do the work of :func:`repair_indexes` for one partition, or for a single server."""
    problems = []
    for queue, unindexed in sorted(diagnostics.find_unindexed_subqueues(store).items()):
        batches = chunks(iter(unindexed), REINDEX_BATCH_SIZE)
        if count := sum(
            store.reindex_subqueues(queue, batch, dry_run=dry_run) for batch in batches
        ):
            problems.append(f"{queue}: unreachable jobs of {format_count(count, 'tenant')}")
        if not dry_run:
            store.unblock_tenants(queue)
        if not dry_run and (difference := store.reconcile_size(queue)):
            problems.append(f"{queue}: job counter off by {difference:,}")

    problems += [
        f"{queue}: {format_count(count, 'sequence')} stopped at a job that is gone"
        for queue in sorted(queries.get_queue_options(store))
        if (count := store.resume_orphaned_sequences(queue, dry_run=dry_run))
    ]

    if worker_ids := diagnostics.find_unregistered_workers(store):
        problems.append(f"{format_count(len(worker_ids), 'worker')} missing from the registry")
    if not dry_run:
        for worker_id in worker_ids:
            diagnostics.register_as_expired(store, worker_id)
    return problems
