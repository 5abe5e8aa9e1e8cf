"""The checks that need only a snapshot. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from celery_strategies.admin.formatting import (
    build_command,
    format_age,
    format_count,
    format_duration,
    format_pause,
    format_tenant,
    format_wait,
)
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.models import STARVATION_REMEDY
from celery_strategies.broker.models.ids import Target
from celery_strategies.checks.registry import Finding, register

#: This many pauses are named. One more finding counts the others.
MAX_PAUSES = 20
#: A queue at its limit is reported from this wait on, in seconds. The alert ``CeleryLongWait`` has the same.
LONG_WAIT = 15 * 60


@register("jobs")
def check_queues(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the queues that starve, have stopped, or wait long for their limit."""
    for queue in snapshot.queues.values():
        if preferred := queue.starving_behind:
            message = (
                f"{queue.name} is starving: no job has started for {format_duration(queue.stalled_seconds)}, "
                f"because the priority strategy serves {', '.join(preferred)} first"
            )
            yield Finding("starvation", message, STARVATION_REMEDY.format(queue=queue.name))
        yield from _check_stopped(queue)
        is_late = queue.slot_wait and queue.slot_wait.seconds >= LONG_WAIT
        if is_late and not queue.limit.get_capacity(snapshot.now):
            message = (
                f"{queue.name} is at its limit, and a job has waited {format_wait(queue.slot_wait)}"
            )
            hint = "add slots or raise the percentage" if queue.limit.percent else "raise the limit"
            yield Finding.warning("quota", message, hint)


def _check_stopped(queue: Queue) -> Iterator[Finding]:
    """Report the ordered sequences of a queue that wait for an operator."""
    if tenants := [sequence.tenant for sequence in queue.stopped_sequences if sequence.has_failed]:
        message = f"{queue.name} has stopped at a failed job"
        if queue.has_tenants:
            more = f" and {len(tenants) - 1:,} more" if len(tenants) > 1 else ""
            message += f" for {format_tenant(tenants[0])}{more}"
        hint = build_command("jobs list", queue=queue.name, state="failed")
        yield Finding("stopped", f"{message}: retry or delete it", hint)


@register("jobs")
def check_workers(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the workers whose lease has expired. A stock worker does not recover their jobs."""
    is_any_alive = any(worker.is_alive for worker in snapshot.workers)
    for worker in snapshot.workers:
        if not worker.is_alive:
            age = format_age(worker.last_heartbeat, snapshot.now)
            jobs = format_count(len(worker.running_jobs))
            message = f"{worker.name} has sent no heartbeat for {age}, and holds {jobs}"
            hint = "any live worker with -P strategies recovers its jobs"
            if worker.running_jobs and not is_any_alive:
                hint = "start a worker with -P strategies, or for stock workers run `celery strategies rollback`"
            yield Finding.warning("dead worker", message, hint)


@register("jobs")
def check_failures(snapshot: Snapshot) -> Iterator[Finding]:
    """Report failed jobs, the tasks whose jobs are retried and never end, and the limits that jobs have suspended."""
    for queue in snapshot.queues.values():
        if queue.counts.failed:
            message = f"{queue.name} has {format_count(queue.counts.failed, 'failed job')}"
            if queue.failed_not_run:
                message += f", of which no worker could run {queue.failed_not_run:,}"
            if queue.failed_dropped:
                message += f", and the retention has dropped {queue.failed_dropped:,} more"
            hint = build_command("jobs failures", queue=queue.name)
            yield Finding.warning("failed jobs", message, hint, queue=queue.name, state="failed")
    for task in snapshot.tasks.values():
        if task.only_retries:
            message = (
                f"{task.name} keeps being retried, and none of its jobs has ended in five minutes"
            )
            hint = build_command("jobs list", task=task.name)
            yield Finding.warning("retries", message, hint, task=task.name)
    if suspended := [limit.name for limit in snapshot.task_limits.values() if limit.backoff_until]:
        message = f"{suspended[0]} is suspended because a job has raised Backoff"
        if suspended[1:]:
            message += f", as is true of {format_count(len(suspended) - 1, 'more limit')}"
        yield Finding.warning("back-off", message, "celery strategies limits")


@register("jobs")
def check_pauses(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the pauses: those of queues and tasks first, since there may be thousands of paused tenants."""
    limits = [limit for limit in snapshot.get_active_limits() if limit.paused_until]
    limits.sort(key=lambda limit: limit.id.scope in ("tenant", "overall"))
    for limit in limits[:MAX_PAUSES]:
        _, queue, tenant = limit.id
        task = limit.id.paused_task
        target = {"task": task} if task else {"queue": queue, "tenant": tenant}
        message = f"{Target(**target).describe()} is {format_pause(limit.paused_until or 0)}"
        yield Finding.warning("paused", message, build_command("resume", **target), **target)
    if len(limits) > MAX_PAUSES:
        message = format_count(len(limits) - MAX_PAUSES, "more pause")
        yield Finding.warning("paused", message, "celery strategies limits")
