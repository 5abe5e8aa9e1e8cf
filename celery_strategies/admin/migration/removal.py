"""Remove all of the package's data from a broker. Kombu's lists and Celery's results are not ours, and stay."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from celery import Celery

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.snapshot import FINISHED_STATES, Snapshot
from celery_strategies.broker.models import RecordState
from celery_strategies.broker.operations import queries, removal
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.contrib.topics.store import KEY as SUBSCRIPTIONS_KEY
from celery_strategies.errors import StrategiesError
from celery_strategies.utils import format_count

#: The keys that no script uses, and that therefore have no template.
EXTRA_KEYS = (SUBSCRIPTIONS_KEY, "partitions")
ROLLBACK = "run `celery strategies rollback` first"


@dataclass(frozen=True)
class RemovalResult:
    """What `Client.remove_data` has deleted, or in a dry run would delete.

    Attributes:
        keys: The number of Redis keys.
        failed: The number of failed jobs.
        history: The number of succeeded, cancelled and expired jobs.
        skipped_keys: The keys that stay, because they only begin like those of this package.
    """

    keys: int
    failed: int
    history: int
    skipped_keys: Sequence[str]


def remove_data(app: Celery, store: PartitionStore, *, dry_run: bool) -> RemovalResult:
    """Do the work of ``Client.remove_data``."""
    _validate_snapshot(collect_snapshot(app, store, thorough=True))
    partitions = store.partitions.get_all()
    finished = Counter[str]()
    key_count = 0
    skipped: list[str] = []
    for partition in partitions:
        finished += _count_finished_jobs(partition)
        own, others = removal.find_keys(partition, EXTRA_KEYS)
        key_count += len(own)
        skipped += (key.decode(errors="replace") for key in others)
    if not dry_run:
        # The default partition lists the others, so it goes last.
        for partition in reversed(partitions):
            _delete_all(partition)
    return RemovalResult(
        key_count,
        finished[RecordState.FAILED.value],
        finished.total() - finished[RecordState.FAILED.value],
        sorted(skipped),
    )


def _validate_snapshot(snapshot: Snapshot) -> None:
    """Raise StrategiesError if there is a worker, or a job in a partition that would be forgotten."""
    if names := ", ".join(worker.name for worker in snapshot.workers if worker.is_alive):
        raise StrategiesError(f"workers still use the data: stop {names} first")
    if names := ", ".join(worker.name for worker in snapshot.workers):
        raise StrategiesError(f"the jobs of dead workers ({names}) are not recovered: {ROLLBACK}")
    for partition in snapshot.partitions.values():
        for name, queue in partition.snapshot.queues.items() if partition.snapshot else ():
            if name not in partition.queues and queue.kombu_lists:
                raise StrategiesError(
                    f"{name} has jobs in its former partition {partition.name}: "
                    "drain it first, as `celery strategies doctor` says"
                )


def _count_finished_jobs(store: PartitionStore) -> Counter[str]:
    """Count a partition's jobs by state. Raise StrategiesError if one has not finished, or Celery does not know."""
    finished = Counter[str]()
    waiting = Counter[str]()
    for (queue, state), count in removal.count_records(store).items():
        if unreported := queries.count_unreported(store, queue):
            raise StrategiesError(
                f"Celery has not been told of {format_count(unreported, 'ended job')} in {queue}: {ROLLBACK}"
            )
        if state in FINISHED_STATES:
            finished[state] += count
        else:
            waiting[queue] += count
    if waiting:
        counts = ", ".join(
            f"{format_count(count)} of {queue}" for queue, count in sorted(waiting.items())
        )
        raise StrategiesError(f"{counts} would be lost: {ROLLBACK}")
    return finished


def _delete_all(store: PartitionStore) -> None:
    """Delete a partition's finished jobs, keys and functions."""
    if removal.delete_finished_jobs(store):
        keys, _ = removal.find_keys(store, EXTRA_KEYS)  # Deleting a job may have written some.
        if removal.delete_keys(store, keys):
            store.delete_functions()
            return
    raise StrategiesError(
        "a worker or a job has appeared, so only a part of the data was removed. No waiting job was lost. "
        f"Stop the workers and producers that use the package, and {ROLLBACK}"
    )
