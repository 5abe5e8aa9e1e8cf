"""The Python API for inspecting and controlling queues. The commands and the dashboard are built on it.

Its entry point is :class:`Client`, which returns typed values and prints nothing.
"""

from __future__ import annotations

from celery_strategies.admin.checks.doctor import check_jobs, run_checks
from celery_strategies.admin.client import Client
from celery_strategies.admin.explain import Explanation, FetchStep, JobNotFoundError, Reason
from celery_strategies.admin.models import (
    CancelResult,
    Change,
    FailureGroup,
    Job,
    JobFailure,
    JobPage,
    JobSelector,
    OperationResult,
)
from celery_strategies.admin.snapshot import JobState, Snapshot
from celery_strategies.broker.models import Retention
from celery_strategies.broker.models.ids import Target
from celery_strategies.broker.operations.audit import Actor, AuditEntry
from celery_strategies.broker.operations.lookup import Backlog
from celery_strategies.broker.usage.models import Usage, UsageByTenant, UsageCounters
from celery_strategies.checks import Finding
from celery_strategies.simulation.strategy import simulate_strategy

__all__ = [
    "Actor",
    "AuditEntry",
    "Backlog",
    "CancelResult",
    "Change",
    "Client",
    "Explanation",
    "FailureGroup",
    "FetchStep",
    "Finding",
    "Job",
    "JobFailure",
    "JobNotFoundError",
    "JobPage",
    "JobSelector",
    "JobState",
    "OperationResult",
    "Reason",
    "Retention",
    "Snapshot",
    "Target",
    "Usage",
    "UsageByTenant",
    "UsageCounters",
    "check_jobs",
    "run_checks",
    "simulate_strategy",
]
