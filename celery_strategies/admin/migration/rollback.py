"""Hand a queue back to stock workers."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from celery import Celery

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.formatting import format_limit_name
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.broker.models import QueueOptions, QueueSpec, is_broadcast_queue
from celery_strategies.broker.operations import audit, queries
from celery_strategies.broker.operations.limits import get_overrides
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.broker.store.base import PAGE_SIZE
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import read_settings
from celery_strategies.settings.models import DEFAULT_PARTITION, get_transport_steps
from celery_strategies.worker.execution.cancellation import report_job

logger = logging.getLogger(__name__)

#: The longest wait for heartbeats, in seconds.
MAX_WAIT = 15
#: Seconds between two checks during that wait.
POLL_INTERVAL = 0.1
#: Seconds in which Redis learns that a worker was told to stop.
STOP_DELAY = 2
#: For how long no worker takes up a job that the rollback is reporting.
CLAIM_MS = 60_000


@dataclass(frozen=True)
class RollbackResult:
    """What `Client.rollback` has done, and what it has left in Redis.

    Attributes:
        moved: The number of jobs that were moved to Kombu's lists, by queue.
        lost: How many jobs the rollback has failed, because their worker had died after acknowledging them.
        reported: How many failed and cancelled jobs, including earlier ones, Celery was told of.
        unreported: The number of such jobs that Celery could not be told of, by queue.
        failed: The number of failed jobs that stay in Redis, by queue.
        history: The same for the succeeded, cancelled and expired jobs that are kept.
        overrides: The pauses, limits and weights that operators have set, and that stock workers ignore.
        revokes: The number of stored revokes, which stock workers do not read.
        running: The number of jobs that stopping workers still run, by worker.
        levels: For each queue with priority levels, how many jobs were moved from a level to one of Kombu's steps.
        hidden: The number of waiting jobs that stock workers still cannot see, by queue. Producers that use priority
            levels or `@debounce` keep adding such jobs.
        silent: The names of the silent workers that were taken for dead. Their jobs may run twice.
    """

    moved: Mapping[str, int]
    lost: int
    reported: int
    unreported: Mapping[str, int]
    failed: Mapping[str, int]
    history: Mapping[str, int]
    overrides: Sequence[str]
    revokes: int
    running: Mapping[str, int]
    levels: Mapping[str, int] = field(default_factory=dict)
    hidden: Mapping[str, int] = field(default_factory=dict)
    silent: Sequence[str] = ()


def rollback(
    app: Celery, store: PartitionStore, actor: audit.Actor, queues: Sequence[str]
) -> RollbackResult:
    """Do the work of ``Client.rollback``."""
    await_heartbeats(store)
    snapshot = collect_snapshot(app, store, thorough=True)
    moved = dict.fromkeys(
        queues or (name for name in snapshot.queues if not is_broadcast_queue(name)), 0
    )
    for queue in moved:
        validate_rollback(snapshot, queue)
    lost, recovered_queues = recover_dead_workers(store, snapshot, moved)
    for queue in moved:
        moved[queue], is_complete = rollback_queue(store, snapshot, queue)
        audit.add_entry(store, actor, "rollback", {"queue": queue, "changed": moved[queue]})
        if not is_complete:
            raise StrategiesError(f"a worker has just started to consume {queue}: stop it first")

    reported = 0
    unreported = Counter[str]()
    failed = Counter[str]()
    history = Counter[str]()
    for queue in sorted(recovered_queues.union(queues or snapshot.queues)):
        count, unreported[queue] = report_jobs(app, store, queue)
        reported += count
        stored = queries.get_queue(store, queue, (), snapshot.now)
        failed[queue] = stored.failed_jobs
        history[queue] = stored.history
    levels, hidden = merge_levels(app, store, snapshot, moved)  # A report may publish an errback.
    store.remove_deleted_queues()  # No stock worker would.
    if not any(worker.is_alive for worker in snapshot.workers):
        for partition in store.partitions.get_all():
            partition.delete_functions()
    return RollbackResult(
        moved=moved,
        lost=lost,
        reported=reported,
        unreported=dict(+unreported),
        failed=dict(+failed),
        history=dict(+history),
        overrides=describe_overrides(store, snapshot, moved),
        revokes=queries.count_revokes(store),
        running=dict(count_held_jobs(store, moved)),
        levels=levels,
        hidden=hidden,
        silent=[worker.name for worker in snapshot.workers if worker.status == "silent"],
    )


def merge_levels(
    app: Celery, store: PartitionStore, snapshot: Snapshot, queues: Iterable[str]
) -> tuple[dict[str, int], dict[str, int]]:
    """Move the jobs of priority levels to Kombu's steps, and return ``levels`` and ``hidden`` of the result."""
    steps = get_transport_steps(app.conf.broker_transport_options)
    merged, hidden = {}, Counter[str]()
    for queue in queues:
        # The app may have dropped its levels already.
        used = find_priorities(store, snapshot, queue)
        configured = range(read_settings(app.conf)[0].get_priority_levels(queue) or 0)
        if levels := {*configured, *used}.difference(steps):
            merged[queue] = store.merge_levels(queue, levels, steps)
        hidden[queue] = store.count_backlog(queue, levels).total
    return merged, dict(+hidden)


def find_priorities(store: PartitionStore, snapshot: Snapshot, queue: str) -> list[int]:
    """Return the priorities in which a queue has a list. With a custom separator, one may be another queue instead."""
    return [
        priority
        for priority in store.find_lists(queue)
        if not priority or f"{queue}{store.keys.names.sep}{priority}" not in snapshot.queues
    ]


def report_jobs(app: Celery, store: PartitionStore, queue: str) -> tuple[int, int]:
    """Tell Celery of a queue's failed and cancelled jobs, as a slot would. Count those reported, and the others."""
    pending = queries.count_unreported(store, queue)
    # An app without tasks stands in for the real one, whose result backend and errbacks it lacks.
    if not pending or all(name.startswith("celery.") for name in import_task_names(app)):
        return 0, pending
    store.release_claims(queue)
    reported = errors = 0
    with app.events.default_dispatcher(enabled=app.conf.worker_send_task_events) as dispatcher:
        while reported + errors < pending and (job := store.claim_report([queue], CLAIM_MS)):
            try:
                disposal = report_job(app, job, dispatcher)
            except Exception as error:  # From the result backend, or from an errback.
                logger.warning(
                    "Cannot report the end of job %s: %r",
                    job.reference.decode(errors="replace"),
                    error,
                )
                errors += 1
            else:
                store.confirm_report(job, disposal)
                reported += 1
    # After its last attempt, a job no longer waits although it was not reported.
    return reported, max(errors, queries.count_unreported(store, queue))


def describe_overrides(
    store: PartitionStore, snapshot: Snapshot, queues: Collection[str]
) -> list[str]:
    """Name the pauses, limits and weights that operators have set, and that apply to some queues."""
    names = []
    for limit in get_overrides(store, snapshot.now).values():
        if limit.id.queue is None or limit.id.queue in queues:
            if limit.paused_until:
                names.append(f"the pause of {format_limit_name(limit.id)}")
            if limit.is_overridden:
                names.append(f"the limit of {format_limit_name(limit.id)}")
    names += (
        f"the limit of {format_limit_name(limit_id)}"
        for limit_id in snapshot.default_overrides
        if limit_id.queue is None or limit_id.queue in queues
    )
    for queue in queues:
        weights = queries.get_queue(store, queue, (), snapshot.now).weight_overrides
        names += (f"the weight of {tenant} in {queue}" for tenant in weights)
    return sorted(names)


def await_heartbeats(store: PartitionStore) -> None:
    """Wait until each worker has sent another heartbeat, or its lease has ended.

    A worker may just have been told to stop. Or it was just killed, and no stock worker would recover its jobs later.
    """
    deadline = time.monotonic() + MAX_WAIT
    start = store.get_time()
    while time.monotonic() < deadline and any(
        worker.is_alive and worker.last_heartbeat < start + (0 if worker.stopping else STOP_DELAY)
        for worker in get_workers(store, store.get_time())
    ):
        time.sleep(POLL_INTERVAL)


def count_held_jobs(store: PartitionStore, queues: Collection[str]) -> Counter[str]:
    """Return by worker name how many jobs of some queues are running. This loads no deleted Redis Function."""
    jobs = (job for worker in get_workers(store, store.get_time()) for job in worker.running_jobs)
    return Counter(job.worker for job in jobs if job.queue in queues)


def validate_rollback(snapshot: Snapshot, queue: str) -> None:
    """Raise StrategiesError if a worker would undo a queue's rollback, or stock workers cannot reach its jobs."""
    found = snapshot.get_queue(queue)  # Raises if it is unknown.
    workers = found.consumers + found.standby
    if names := ", ".join(worker.name for worker in workers):
        raise StrategiesError(f"{queue} still has consumers: stop {names} first")
    partitions = snapshot.partitions.values()
    if any(
        queue in (*partition.queues, *partition.left_behind)
        for partition in partitions
        if partition.name != DEFAULT_PARTITION
    ):
        raise StrategiesError(
            f"stock workers read only the default partition: remove {queue} from the partitions, and drain "
            "its former ones first, as `celery strategies doctor` says"
        )


def recover_dead_workers(
    store: PartitionStore, snapshot: Snapshot, queues: Collection[str]
) -> tuple[int, set[str]]:
    """Recover the jobs of dead workers. Return how many have failed, and the queues of those workers' jobs."""
    failed = 0
    recovered_queues = set[str]()
    for worker in snapshot.workers:
        if not worker.is_alive:
            own = store.partitions.get(snapshot.get_partition_name(worker))
            held = {job.queue for job in worker.running_jobs}
            # No stock worker would report the worker's started jobs after their grace period.
            if recovered := own.unregister(worker.id, only_if_stale=held.isdisjoint(queues)):
                _, failed_jobs = recovered
                failed += failed_jobs
                recovered_queues |= held
    return failed, recovered_queues


def undo_partial_hand_back(store: PartitionStore, snapshot: Snapshot, queue: str) -> None:
    """Classify the jobs that the last worker has handed back, if it has left older ones. Those would follow them."""
    count = store.count_handed_back(queue)
    if not (count and store.count_backlog(queue, priorities=()).queued):
        return
    for priority in find_priorities(store, snapshot, queue):
        spec, left = QueueSpec(queue, (priority,)), count
        while left > 0 and (moved := store.classify(None, spec, min(left, PAGE_SIZE))):
            left -= moved


def rollback_queue(store: PartitionStore, snapshot: Snapshot, queue: str) -> tuple[int, bool]:
    """Move a queue's jobs to Kombu's lists. Return their number, and False if a new worker has interrupted that."""
    old = snapshot.queues[queue].options
    undo_partial_hand_back(store, snapshot, queue)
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
