"""Find what the overview lists under "Needs attention". This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from celery_strategies.admin import FailureGroup, Snapshot, check_jobs
from celery_strategies.admin.checks.crowding import find_crowding
from celery_strategies.admin.checks.findings import Finding
from celery_strategies.admin.checks.partitions import check_partition_health
from celery_strategies.admin.formatting import (
    format_age,
    format_count,
    format_latency,
    format_pause,
    format_task,
)
from celery_strategies.admin.snapshot import Limit
from celery_strategies.web.rendering import build_url

Level = Literal["danger", "warning"]
#: The overview names this many failure groups, and this many pauses. One more entry counts the others.
MAX_FAILURE_GROUPS, MAX_PAUSES = 3, 20
#: A queue at its limit is reported from this latency on, in seconds. The alert ``CeleryHighLatency`` has the same.
HIGH_LATENCY = 15 * 60
#: The label and the page for each check of ``doctor`` whose findings are shown as they are.
SHOWN_CHECKS = {
    "starvation": ("starving", "queues"),
    "order": ("stopped", "failures"),
    "quota": ("at limit", "limits"),
}


@dataclass(frozen=True)
class Problem:
    """One entry of the list."""

    label: str
    #: The Bootstrap colour of the label.
    level: Level
    message: str
    url: str
    hint: str | None = None
    #: The URL of the dialog that ends a pause.
    resume_url: str | None = None
    #: The remedy as a shell command, and the URL of the dialog that does the same.
    command: str | None = None
    limit_url: str | None = None


def find_problems(snapshot: Snapshot, failures: Sequence[FailureGroup]) -> list[Problem]:
    """Return the problems, those first that keep jobs from running."""
    return [
        *(
            _describe_finding(each, "partition", "queues")
            for each in check_partition_health(snapshot)
        ),
        *_check_crowding(snapshot),
        *_check_queues(snapshot),
        *_check_workers(snapshot),
        *_check_failures(snapshot, failures),
        *_check_retries(snapshot),
        *_check_backoffs(snapshot),
        *_check_pauses(snapshot),
    ]


def _describe_finding(finding: Finding, label: str, page: str) -> Problem:
    """Describe a finding of ``doctor``."""
    level: Level = "danger" if finding.is_error else "warning"
    return Problem(label, level, finding.message, build_url(page), finding.hint)


def _check_crowding(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the tenants that crowd out others."""
    for each in find_crowding(snapshot):
        url = build_url("tenant", queue=each.queue, name=each.tenant)
        problem = Problem("crowding", "danger", each.message, url)
        if each.command and each.limit:
            target = {"queue": each.limit_queue, "tenant": each.tenant, **each.limit}
            yield replace(
                problem,
                command=each.command,
                limit_url=build_url("control", action="limit", **target),
            )
        else:
            yield replace(problem, hint=each.hint[0].upper() + each.hint[1:])


def _check_queues(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the queues that starve, have stopped, have jobs but no consumer, or wait long for their limit."""
    for finding in check_jobs(snapshot):
        if finding.check in SHOWN_CHECKS:
            yield _describe_finding(finding, *SHOWN_CHECKS[finding.check])
    for queue in snapshot.queues.values():
        if not queue.consumers and (count := queue.counts.backlog + queue.counts.scheduled):
            yield Problem(
                "no consumer",
                "danger",
                f"{queue.name} has {format_count(count)}, but no worker with -P strategies",
                build_url("queue", name=queue.name),
                f"Unless a stock worker consumes it, start one with -Q {queue.name}",
            )
        is_late = queue.latency and queue.latency.seconds >= HIGH_LATENCY
        if is_late and not queue.limit.get_capacity(snapshot.now_ms):
            yield Problem(
                "at limit",
                "warning",
                f"{queue.name} is at its limit, and a job has waited {format_latency(queue.latency)}",
                build_url("queue", name=queue.name),
                "Add slots or raise the percentage" if queue.limit.percent else "Raise the limit",
            )


def _check_workers(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the workers whose lease has expired."""
    for worker in snapshot.workers:
        if not worker.is_alive:
            age = format_age(worker.last_heartbeat_ms, snapshot.now_ms)
            yield Problem(
                "dead worker",
                "danger",
                f"{worker.name} has sent no heartbeat for {age}",
                build_url("worker", name=worker.name),
                f"It holds {format_count(len(worker.running_jobs))} until it returns, or a live worker recovers them",
            )


def _check_failures(snapshot: Snapshot, groups: Sequence[FailureGroup]) -> Iterator[Problem]:
    """Report the failed jobs by error, and those that the retention has dropped."""
    for group in groups[:MAX_FAILURE_GROUPS]:
        message = f"{group.error} in {format_task(group.task)}: {format_count(group.count)}"
        url = build_url("jobs", state="failed", error=group.error, task=group.task)
        yield Problem("failed", "danger", message, url)
    if others := sum(group.count for group in groups[MAX_FAILURE_GROUPS:]):
        message = f"{format_count(others, 'more job')} with other errors or tasks"
        yield Problem("failed", "danger", message, build_url("failures"))
    if not groups and (count := sum(queue.counts.failed for queue in snapshot.queues.values())):
        message = f"{format_count(count)}, not yet grouped by error"
        yield Problem("failed", "danger", message, build_url("jobs", state="failed"))
    for queue in snapshot.queues.values():
        if queue.failed_dropped:
            dropped = format_count(queue.failed_dropped, "failed job")
            message = f"The retention has dropped {dropped} of {queue.name}"
            yield Problem("dropped", "warning", message, build_url("failures", queue=queue.name))


def _check_retries(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the tasks whose jobs are retried and never end. They would otherwise show no failure at all."""
    for task in snapshot.tasks.values():
        if task.only_retries:
            message = f"{task.name} keeps being retried, and none of its jobs ends"
            yield Problem("retrying", "warning", message, build_url("jobs", task=task.name))


def _check_backoffs(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the limits that jobs have suspended, in one entry."""
    if suspended := [limit for limit in snapshot.task_limits.values() if limit.backoff_until_ms]:
        others = (
            f", as is true of {format_count(len(suspended) - 1, 'more limit')}"
            if suspended[1:]
            else ""
        )
        message = f"{suspended[0].name} is suspended because a job has raised Backoff{others}"
        yield Problem("back-off", "warning", message, build_url("limits"))


def _check_pauses(snapshot: Snapshot) -> Iterator[Problem]:
    """Report the pauses: those of queues and tasks first, since there may be thousands of paused tenants."""
    limits = [limit for limit in snapshot.get_active_limits() if limit.paused_until_ms]
    limits.sort(key=lambda limit: limit.id.scope in ("tenant", "overall"))
    yield from map(_describe_pause, limits[:MAX_PAUSES])
    if len(limits) > MAX_PAUSES:
        message = format_count(len(limits) - MAX_PAUSES, "more pause")
        yield Problem("paused", "warning", message, build_url("limits"))


def _describe_pause(limit: Limit) -> Problem:
    """Describe the pause of a queue, tenant or task."""
    scope, queue, tenant = limit.id
    if task := limit.id.paused_task:
        name, url, target = limit.name, build_url("task", name=task), {"task": task}
    elif scope == "overall":
        name, url, target = f"tenant {limit.name}", build_url("limits"), {"tenant": str(tenant)}
    else:
        name, url = (
            f"{scope} {limit.name}",
            build_url(scope, name=tenant or queue, queue=tenant and queue),
        )
        target = {key: value for key, value in (("queue", queue), ("tenant", tenant)) if value}
    message = f"{name} is {format_pause(limit.paused_until_ms or 0)}"
    resume_url = build_url("control", action="resume", **target)
    return Problem("paused", "warning", message, url, resume_url=resume_url)
