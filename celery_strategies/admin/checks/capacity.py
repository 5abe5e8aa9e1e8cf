"""Say why jobs wait for a slot: long jobs hold them all, one tenant has flooded the queue, or there are too few."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from celery_strategies.admin.checks.crowding import Waiter, find_crowding, find_waiters
from celery_strategies.admin.checks.jobs import is_retry_storm
from celery_strategies.admin.formatting import (
    build_command,
    format_count,
    format_duration,
    format_names,
    format_task,
)
from celery_strategies.admin.messages import summarize_message
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.operations.browse import parse_envelope
from celery_strategies.broker.operations.workers import RunningJob
from celery_strategies.checks.registry import Finding, register
from celery_strategies.checks.server import Poll
from celery_strategies.errors import truncate_line
from celery_strategies.partitions import PartitionStore

#: In seconds. Shorter waits are those of a fleet that is merely busy.
MIN_WAIT = 10
#: A tenant floods some queues if it has this part of their waiting jobs, and this many for each slot.
FLOOD_SHARE = 2 / 3
FLOOD_JOBS_PER_SLOT = 10
#: Long jobs are blamed if they hold this part of the slots.
LONG_SHARE = 3 / 4
#: The jobs of a flood count as long only from this age on, in seconds.
LONG_IN_FLOOD = 300
#: How many running jobs are read for the names of their tasks.
MAX_READ_JOBS = 50


@register("workers")
def check_capacity(store: PartitionStore, snapshot: Snapshot, _: Poll) -> Iterator[Finding]:
    """Report the queues whose jobs wait for a slot. Those that have the same workers share a finding."""
    by_workers = defaultdict[frozenset[str], list[Queue]](list)
    for queue in snapshot.queues.values():
        if _lacks_slots(snapshot, queue):
            by_workers[frozenset(worker.id for worker in queue.consumers)].append(queue)
    crowded = {waiter.queue for crowding in find_crowding(snapshot) for waiter in crowding.waiters}
    for queues in by_workers.values():
        if any(queue.starving_behind or queue.name in crowded for queue in queues):
            continue  # Other checks have the cause.
        if finding := _find_cause(store, snapshot, queues):
            yield finding.affecting(_count_waiting(snapshot, queues))


def _lacks_slots(snapshot: Snapshot, queue: Queue) -> bool:
    """Return whether a queue has jobs that one more slot would start."""
    are_busy = all(0 < worker.slots <= len(worker.running_jobs) for worker in queue.consumers)
    return bool(queue.consumers) and are_busy and snapshot.count_ready_jobs(queue) > 0


def _count_waiting(snapshot: Snapshot, queues: list[Queue]) -> int:
    """Count the jobs that need a slot.

    A task's throttled jobs stay in that state until they get one. They count as far as their limit has room.
    """
    return sum(queue.counts.waiting or snapshot.count_ready_jobs(queue) for queue in queues)


def _measure_wait(queues: list[Queue], waiters: list[Waiter], ages: list[float]) -> float:
    """Return for how long jobs have lacked a slot. *ages* are those of the running jobs, youngest first."""
    waits = [waiter.seconds for waiter in waiters]
    # Whatever held a job before, no slot has been free since the last start.
    waits += [min(ages[0], queue.wait.seconds) for queue in queues if queue.wait]
    # A tenant at its plan often lacks one slot for a moment. If plans leave much room, they are not the cause.
    below_plan = [
        (min(tenant.limit.room, tenant.waiting), tenant.slot_wait.seconds)
        for queue in queues
        for tenant in queue.tenants.values()
        if tenant.slot_wait
        and tenant.slot_wait.seconds >= MIN_WAIT
        and tenant.limit.concurrency
        and not tenant.limit.interval
    ]
    if sum(room for room, _ in below_plan) > max(1, len(ages) / 4):
        waits += [seconds for _, seconds in below_plan]
    return max(waits, default=0)


def _find_cause(store: PartitionStore, snapshot: Snapshot, queues: list[Queue]) -> Finding | None:
    """Return the finding for some queues, or None if their waits are short or another check has the cause."""
    jobs = [job for worker in queues[0].consumers for job in worker.running_jobs]
    ages = sorted(snapshot.now - job.started_at for job in jobs)
    waiters = [waiter for queue in queues for waiter in find_waiters(queue, snapshot.now, ages)]
    wait = _measure_wait(queues, waiters, ages)
    if wait < MIN_WAIT:
        return None
    names = _name_queues(queues)
    waiting = _count_waiting(snapshot, queues)
    slots = "the only slot" if len(jobs) == 1 else f"all {len(jobs):,} slots"
    effect = f"{format_count(waiting)} waiting in {names}, for up to {format_duration(wait)}"
    flood = _check_flood(queues, waiters, len(jobs))
    long_jobs = [job for job in jobs if _is_long(job, snapshot.now, flood)]
    if len(long_jobs) >= LONG_SHARE * len(jobs):
        if len(long_jobs) < len(jobs):
            slots = f"{len(long_jobs):,} of {len(jobs):,} slots"
        age = format_duration(ages[-len(long_jobs)])
        message = f"long jobs of {_read_tasks(store, long_jobs)} have held {slots} for at least {age}, with {effect}"
        hint = "cancel them if they hang. Otherwise add slots, and give long tasks a queue with a limit"
        return Finding.warning("long jobs", message, hint, state="running")
    if _is_mostly_retries(snapshot, queues):
        return None
    if flood:
        return flood
    message = f"there are too few slots: jobs keep {slots} busy, with {effect}"
    return Finding.warning(
        "slots", message, f"add workers for {names}, or raise their --concurrency"
    )


def _is_long(job: RunningJob, now: float, flood: Finding | None) -> bool:
    is_of_flood = flood and job.tenant == flood.target["tenant"]
    return now - job.started_at >= (LONG_IN_FLOOD if is_of_flood else MIN_WAIT)


def _name_queues(queues: Sequence[Queue]) -> str:
    noun = "queue" if len(queues) == 1 else "queues"
    return f"{noun} {format_names([queue.name for queue in queues])}"


def _is_mostly_retries(snapshot: Snapshot, queues: list[Queue]) -> bool:
    """Return whether retry storms take most of the slot time of some queues."""
    storms = {task.name for task in snapshot.tasks.values() if is_retry_storm(task)}
    tasks = [item for queue in queues for item in queue.usage.tasks.items()]
    wasted = sum(stats.runtimes.total for name, stats in tasks if name in storms)
    return 2 * wasted > sum(stats.runtimes.total for _, stats in tasks)


def _check_flood(queues: list[Queue], waiters: list[Waiter], slots: int) -> Finding | None:
    """Return a finding if most of the waiting jobs are one tenant's."""
    waiting = Counter[str]()
    for queue in queues:
        if queue.has_tenants and not queue.options.ordered:
            waiting.update({name: tenant.waiting for name, tenant in queue.tenants.items() if name})
    total = sum(queue.counts.waiting for queue in queues)
    [(name, count)] = waiting.most_common(1) or [("", 0)]
    unsorted = sum(queue.unclassified for queue in queues if queue.has_tenants)
    if count < max(FLOOD_SHARE * (total - unsorted), FLOOD_JOBS_PER_SLOT * slots):
        return None
    flooded = [queue for queue in queues if name in queue.tenants and queue.tenants[name].waiting]
    message = (
        f"tenant {truncate_line(name)} has flooded {_name_queues(flooded)}: {count:,} of {total:,} waiting jobs "
        "are its own"
    )
    if others := [waiter.seconds for waiter in waiters if waiter.tenant != name]:
        message += f". Other tenants have waited up to {format_duration(max(others))}"
    message += ". Cancel its jobs if they are a mistake"
    return Finding.warning("flood", message, build_command("jobs list", tenant=name), tenant=name)


def _read_tasks(store: PartitionStore, jobs: Sequence[RunningJob]) -> str:
    """List the tasks of some running jobs, the most frequent first."""
    references = [job.reference.encode() for job in jobs[:MAX_READ_JOBS]]
    records = store.read_records(references, with_bodies=False)
    tasks = Counter(summarize_message(parse_envelope(record.message)).task for record in records)
    return format_names([truncate_line(format_task(task)) for task, _ in tasks.most_common()])
