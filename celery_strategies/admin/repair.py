"""Recover jobs that became unreachable because index keys were deleted or evicted."""

from __future__ import annotations

from celery.utils.functional import chunks

from celery_strategies.admin.formatting import format_count
from celery_strategies.broker.operations import diagnostics, queries
from celery_strategies.cluster.stores import PartitionStore

#: Subqueues per script call.
REINDEX_BATCH_SIZE = 100


def repair_store(store: PartitionStore, *, dry_run: bool) -> list[str]:
    """Repair one partition, and return a line for each problem. A dry run checks neither wait lists nor counters."""
    problems = []
    if count := store.restore_references(dry_run=dry_run):
        problems.append(f"{format_count(count)} missing from all queues and workers")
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
