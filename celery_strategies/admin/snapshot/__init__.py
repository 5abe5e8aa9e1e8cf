"""The data model of a snapshot: workers, queues, tenants and limits. This package does no I/O.

Times are Unix timestamps in milliseconds, by the Redis clock. A *backlog* is the sum of the waiting, throttled and
paused jobs.
"""

from __future__ import annotations

from celery_strategies.admin.snapshot.broker import Partition, Snapshot
from celery_strategies.admin.snapshot.jobs import (
    QUEUED_STATES,
    Activity,
    JobCounts,
    JobState,
    Latency,
    Task,
    get_percent,
    get_queued_state,
)
from celery_strategies.admin.snapshot.queues import Queue, StoppedSequence, TenantState
from celery_strategies.broker.models import INDEFINITELY
from celery_strategies.broker.operations.limits import UNUSED_RATE_WINDOW_MS, Limit
from celery_strategies.broker.operations.workers import RunningJob, Worker
from celery_strategies.broker.usage.ledger import RESOLUTIONS
from celery_strategies.broker.usage.models import Stats, shorten_name

__all__ = [
    "INDEFINITELY",
    "QUEUED_STATES",
    "RESOLUTIONS",
    "UNUSED_RATE_WINDOW_MS",
    "Activity",
    "JobCounts",
    "JobState",
    "Latency",
    "Limit",
    "Partition",
    "Queue",
    "RunningJob",
    "Snapshot",
    "Stats",
    "StoppedSequence",
    "Task",
    "TenantState",
    "Worker",
    "get_percent",
    "get_queued_state",
    "shorten_name",
]
