"""The Python API for inspecting and controlling queues. The commands and the dashboard are built on it.

It talks to Redis directly, so it needs no running worker. It returns typed values and prints nothing.

Example:
    ```python
    from celery_strategies.admin import Control, collect_snapshot, connect

    with connect(app) as store:
        if collect_snapshot(app, store).get_queue("reports").counts.failed > 100:
            Control(app, store).pause("reports")
    ```
"""

from __future__ import annotations

from celery_strategies.admin.checks.doctor import check_jobs, run_checks
from celery_strategies.admin.checks.findings import Finding
from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.control import Control
from celery_strategies.admin.explain import Explanation, FetchStep, Reason, explain_job
from celery_strategies.admin.jobs.api import JobNotFoundError, Jobs
from celery_strategies.admin.models import (
    CancelResult,
    FailureGroup,
    Job,
    JobFailure,
    JobPage,
    JobSelector,
    OperationResult,
)
from celery_strategies.admin.repair import repair_indexes
from celery_strategies.admin.snapshot import JobState, Snapshot
from celery_strategies.admin.usage import collect_usage_history
from celery_strategies.admin.workers import find_live_workers
from celery_strategies.broker.models import Retention
from celery_strategies.broker.operations.audit import Actor, AuditEntry, iter_audit_log
from celery_strategies.broker.usage.models import Usage, UsageByTenant, UsageCounters
from celery_strategies.settings import LimitRule
from celery_strategies.simulation.strategy import simulate_strategy

__all__ = [
    "Actor",
    "AuditEntry",
    "CancelResult",
    "Control",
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
    "Jobs",
    "LimitRule",
    "OperationResult",
    "Reason",
    "Retention",
    "Snapshot",
    "Usage",
    "UsageByTenant",
    "UsageCounters",
    "check_jobs",
    "collect_snapshot",
    "collect_usage_history",
    "connect",
    "explain_job",
    "find_live_workers",
    "iter_audit_log",
    "repair_indexes",
    "run_checks",
    "simulate_strategy",
]
