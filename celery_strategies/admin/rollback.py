"""Hand a queue back to stock workers."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection

from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.broker.models import QueueOptions
from celery_strategies.broker.operations.queries import get_time
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.errors import StrategiesError
from celery_strategies.partitions import PartitionStore
from celery_strategies.settings.models import DEFAULT_PARTITION

#: In seconds: the longest wait for heartbeats, the time between two looks, and the time in which Redis learns that a
#: worker was told to stop.
MAX_WAIT, POLL_INTERVAL, STOP_DELAY = 15, 0.1, 2


def await_heartbeats(store: PartitionStore) -> None:
    """Wait until each worker has sent another heartbeat, or its lease has ended.

    A worker may just have been told to stop. Or it was just killed, and no stock worker would recover its jobs later.
    """
    deadline, start = time.monotonic() + MAX_WAIT, get_time(store)
    while time.monotonic() < deadline and any(
        worker.is_alive and worker.last_heartbeat < start + (0 if worker.stopping else STOP_DELAY)
        for worker in get_workers(store, get_time(store))
    ):
        time.sleep(POLL_INTERVAL)


def count_held_jobs(store: PartitionStore, queues: Collection[str]) -> Counter[str]:
    """Return by worker name how many jobs of some queues are running. This loads no deleted Redis Function."""
    jobs = (job for worker in get_workers(store, get_time(store)) for job in worker.running_jobs)
    return Counter(job.worker for job in jobs if job.queue in queues)


def validate_rollback(snapshot: Snapshot, queue: str) -> None:
    """Raise StrategiesError if a worker would undo a queue's rollback, or stock workers cannot reach its jobs."""
    found = snapshot.get_queue(queue)  # Raises if it is unknown.
    workers = found.consumers + found.standby
    if names := ", ".join(worker.name for worker in workers):
        raise StrategiesError(f"{queue} still has consumers: stop {names} first")
    partitions = snapshot.partitions.values()
    if any(
        queue in (*each.queues, *each.left_behind)
        for each in partitions
        if each.name != DEFAULT_PARTITION
    ):
        raise StrategiesError(
            f"stock workers read only the default partition: remove {queue} from the partitions, and drain "
            "its former ones first, as `celery strategies doctor` says"
        )


def roll_back_queue(store: PartitionStore, snapshot: Snapshot, queue: str) -> tuple[int, bool]:
    """Move a queue's jobs to Kombu's lists. Return their number, and False if a new worker has interrupted that."""
    for worker in snapshot.workers:
        if not worker.is_alive:
            own = store.partitions.get(snapshot.get_partition_name(worker))
            # No stock worker would report the worker's started jobs after their grace period.
            has_jobs = any(job.queue == queue for job in worker.running_jobs)
            own.unregister(worker.id, only_if_stale=not has_jobs)
    old = snapshot.queues[queue].options
    # Without tenants and limits, nothing holds a job back, or takes it out of Kombu's list.
    store.set_queue_options(
        queue,
        QueueOptions(
            share_by_time=old.share_by_time, single_active=old.single_active, ordered=old.ordered
        ),
    )
    total = 0
    while moved := store.rollback(queue):
        total += moved
    return total, moved is not None
