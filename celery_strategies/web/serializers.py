"""Convert admin objects to the JSON of the dashboard. Its size does not grow with the number of tenants."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import asdict
from typing import TypedDict

from celery_strategies.admin import FetchStep, Job, Reason, Snapshot
from celery_strategies.admin.formatting import format_rate
from celery_strategies.admin.snapshot import Limit, Queue, Tenant, Worker

#: Maximum number of rows in a table.
MAX_ROWS = 50

#: An object that is only passed on to the JSON encoder.
JsonObject = dict[str, object]


class Overview(TypedDict):
    """The data of the overview page."""

    now_ms: int
    workers: list[JsonObject]
    queues: list[JsonObject]
    limits: list[JsonObject]


def serialize_overview(snapshot: Snapshot) -> Overview:
    """Serialize all workers and queues, and the limits with the largest backlog."""
    return Overview(
        now_ms=snapshot.now_ms,
        workers=[_serialize_worker(worker) for worker in snapshot.workers],
        queues=[_serialize_queue(queue) for queue in snapshot.queues.values()],
        limits=[_serialize_limit(limit) for limit in snapshot.get_active_limits()[:MAX_ROWS]],
    )


def serialize_tenant(queue: Queue, tenant: Tenant) -> JsonObject:
    """Serialize one row of the tenant table."""
    return {
        **vars(tenant),
        "queue": queue.name,
        "fair_share": queue.fair_shares.get(tenant.name, 0),
        "limit": _serialize_limit(tenant.limit),
    }


def serialize_job(job: Job, reasons: list[Reason], show_arguments: bool) -> JsonObject:
    """Serialize a job. A queued job lists every fetch step, with a message for the steps that block it."""
    messages = {reason.step: reason.message for reason in reasons}
    steps = [{"name": step, "message": messages.get(step)} for step in FetchStep]
    return {
        "task": job.message.task,
        "queue": job.queue,
        "tenant": job.position.job_list.tenant if job.position else None,
        "state": job.state,
        "description": job.description,
        "arguments": job.message.arguments if show_arguments else None,
        "steps": steps if job.position else [],
    }


def _serialize_worker(worker: Worker) -> JsonObject:
    """Serialize a worker, with its running jobs grouped by queue and tenant, largest group first."""
    start_times = defaultdict(list)
    for job in worker.running_jobs:
        start_times[job.queue, job.tenant].append(job.started_at_ms)
    groups = [
        {"queue": queue, "tenant": tenant, "count": len(times), "oldest_start_ms": min(times)}
        for (queue, tenant), times in sorted(start_times.items(), key=lambda item: -len(item[1]))
    ]
    return {**vars(worker), "running_jobs": groups}


def _serialize_queue(queue: Queue) -> JsonObject:
    """Return a queue as JSON data for the dashboard."""
    backlog_by_priority = Counter[int]()
    for job_list in queue.job_lists:
        backlog_by_priority[job_list.priority] += job_list.length
    return {
        "name": queue.name,
        **asdict(queue.counts),
        "backlog": queue.counts.backlog,
        "backlog_by_priority": backlog_by_priority,
        "has_tenants": queue.has_tenants,
        "consumers": len(queue.consumers),
        "standby": [worker.name for worker in queue.standby],
        "lock_holder": queue.lock_holder,
        "limit": _serialize_limit(queue.limit),
    }


def _serialize_limit(limit: Limit) -> JsonObject:
    """Return a limit as JSON data for the dashboard."""
    return {
        "task": limit.id.name if limit.id.scope == "task" else None,
        "queue": limit.id.queue,
        "tenant": limit.id.name if limit.id.scope == "tenant" else None,
        "concurrency": limit.concurrency,
        "rate": format_rate(limit.interval_ms),
        "paused_until_ms": limit.paused_until_ms,
        "running": len(limit.running_jobs),
        "backlog": limit.backlog,
    }
