"""The checks that need only a snapshot. This module does no I/O."""

from __future__ import annotations

import math
import shlex
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import replace

from celery_strategies.admin.diagnosis.slot_history import is_overdue
from celery_strategies.admin.formatting import (
    build_command,
    format_age,
    format_author,
    format_count,
    format_duration,
    format_names,
    format_pause,
    format_recovery_time,
    format_subjects,
    format_tenant,
)
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.models import STARVATION_REMEDY
from celery_strategies.broker.models.ids import Target
from celery_strategies.broker.operations.workers import RegisteredWorker
from celery_strategies.contrib.stats.models import DEFAULT_PERIOD, WorkerUsage
from celery_strategies.worker.checks.registry import Finding, register

#: This many pauses are named. One more finding counts the others.
MAX_PAUSES = 20
#: A worker keeps restarting if it has started this often in five minutes. A deploy and its rollback are fewer.
MIN_STARTS = 4
#: That is over after this many seconds without a start.
MAX_RESTART_AGE = 120


@register("jobs")
def check_queues(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the queues that starve or have stopped."""
    for queue in snapshot.queues.values():
        if preferred := queue.starving_behind:
            message = (
                f"{queue.name} is starving: no job has started for {format_duration(queue.stalled_seconds)}, "
                f"because its workers serve {', '.join(preferred)} first"
            )
            yield Finding(
                "starvation", message, STARVATION_REMEDY.format(queue=shlex.quote(queue.name))
            )
        yield from _check_stopped(queue)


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
    """Report the workers that keep restarting, and the others whose lease has expired."""
    starts = count_restarts(snapshot)
    if names := [name for name, _ in starts.most_common()]:
        verb, count = "keeps", format_count(starts[names[0]], "time")
        if len(names) > 1:
            verb, count = "keep", f"up to {count}"
        message = f"{format_subjects('worker', names)} {verb} restarting: {count} in the last five minutes"
        yield Finding.warning(
            "restarts", message, "read the logs of the worker and of its process manager"
        )
    if silent := [worker for worker in snapshot.workers if worker.status == "silent"]:
        message, jobs = _describe_absence(silent, snapshot.now)
        deadlines = sorted((worker.silent_until or 0) - snapshot.now for worker in silent)
        remaining = dict.fromkeys(
            format_duration(each, 0) for each in (deadlines[0], deadlines[-1])
        )
        message += (
            ". Redis still has a connection, so a network outage may be the cause, and the jobs may be running. "
            f"They keep their locks and permits for up to {' or '.join(remaining)} more"
        )
        hint = "check the machine and its network. If the machine is gone, start another worker"
        yield Finding.warning("silent worker", message, hint).affecting(jobs)
    if dead := [
        worker
        for worker in snapshot.workers
        if worker.status == "dead" and worker.name not in starts
    ]:
        message, jobs = _describe_absence(dead, snapshot.now)
        hint = "read the logs of the worker and of its machine, and start it again if it is not replaced"
        if jobs:
            message += f". {_describe_fate(snapshot, dead)}"
            if not all(map(snapshot.has_live_peer, dead)):
                hint = "start a worker with -P strategies, or for stock workers run `celery strategies rollback`"
        yield Finding.warning("dead worker", message, hint).affecting(jobs)


def _describe_absence(workers: list[RegisteredWorker], now: float) -> tuple[str, int]:
    """Say for how long some workers have sent no heartbeat. Also return the number of their jobs."""
    age = format_age(max(worker.last_heartbeat for worker in workers), now)
    jobs = sum(len(worker.running_jobs) for worker in workers)
    names = format_names([worker.name for worker in workers])
    if len(workers) == 1:
        return f"{names} has sent no heartbeat for {age}, and holds {format_count(jobs)}", jobs
    return f"{names} have sent no heartbeat for at least {age}, and hold {format_count(jobs)}", jobs


def _describe_fate(snapshot: Snapshot, dead: list[RegisteredWorker]) -> str:
    """Say what will become of the jobs of dead workers, and by when."""
    jobs = [(worker, job) for worker in dead for job in worker.running_jobs]
    jobs.sort(
        key=lambda pair: (pair[1].is_acked, pair[0].get_time_until_recovery(pair[1], snapshot.now))
    )
    fates = Counter(
        ("without acks_late will fail " if job.is_acked else "will be requeued ")
        + format_recovery_time(snapshot, worker, job)
        for worker, job in jobs
    )
    sentences = [f"{count:,} {fate}" for fate, count in fates.items()]
    sentences.append("If the worker was only cut off and reconnects by then, its jobs end as usual")
    if any(job.is_acked for _, job in jobs):
        sentences.append("You can retry a job once it has failed")
    return ". ".join(sentences)


def count_restarts(snapshot: Snapshot) -> Counter[str]:
    """Return how often each worker that keeps restarting has lately started, by name."""
    lives = defaultdict[str, list[WorkerUsage]](list)
    running = {worker.id for worker in snapshot.workers if not is_overdue(worker, snapshot.now)}
    for worker_id, worker in sorted(
        snapshot.worker_usage.items(), key=lambda item: item[1].started_at
    ):
        earlier = lives[worker.name]
        # Several workers may run under one name at the same time.
        is_restart = not earlier or earlier[-1].seen_at <= worker.started_at
        if is_restart and worker.started_at > snapshot.now - DEFAULT_PERIOD:
            earlier.append(replace(worker, seen_at=math.inf) if worker_id in running else worker)
    return Counter(
        {
            name: len(own)
            for name, own in lives.items()
            if len(own) >= MIN_STARTS and own[-1].started_at > snapshot.now - MAX_RESTART_AGE
        }
    )


@register("jobs")
def check_backoffs(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the limits that jobs have suspended."""
    suspended = [limit for limit in snapshot.task_limits.values() if limit.backoff_until]
    if not suspended:
        return
    limit = max(suspended, key=lambda limit: limit.backlog)
    message = f"{limit.name} is suspended because a job has raised Backoff"
    if len(suspended) > 1:
        message += f", as is true of {format_count(len(suspended) - 1, 'more limit')}"
    remaining = format_duration((limit.backoff_until or 0) - snapshot.now)
    message += f". It holds {format_count(limit.backlog)} for another {remaining}"
    if task := limit.id.paused_task:
        hint = build_command("resume", task=task)
    elif limit.is_overridden:
        hint = "wait. set-limit --reset would end it, but also remove the limit's override"
    else:
        hint = f"{build_command('set-limit', task=limit.name)} --reset"
    finding = Finding.warning("back-off", f"{message}. End that only if the provider is back", hint)
    yield finding.affecting(sum(limit.backlog for limit in suspended))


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
        if limit.backlog:
            about = "about " if task and snapshot.has_estimated_pauses else ""
            message += f", which holds {about}{format_count(limit.backlog)}"
        if limit.id.scope == "overall" and snapshot.excluded_queues:
            message += f". The pause does not apply in {format_names(snapshot.excluded_queues)}"
        if entry := snapshot.paused_by.get(limit.id):
            message += f". It was paused {format_author(entry)}"
        message += ". Resume it only if the reason is gone"
        finding = Finding.warning("paused", message, build_command("resume", **target), **target)
        yield finding.affecting(limit.backlog)
    if len(limits) > MAX_PAUSES:
        message = format_count(len(limits) - MAX_PAUSES, "more pause")
        yield Finding.warning("paused", message, "celery strategies limits")
