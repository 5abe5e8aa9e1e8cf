"""The Python API for inspecting and controlling queues. The commands and the dashboard are built on it.

Its entry point is :class:`Client`, which returns typed values and prints nothing.
"""

from celery_strategies.admin.checks.doctor import check_jobs, run_checks
from celery_strategies.admin.client import Client
from celery_strategies.admin.explain import Explanation, FetchStep, JobNotFoundError, Reason
from celery_strategies.admin.models import (
    CancelResult,
    Change,
    FailureGroup,
    FailureGroups,
    Job,
    JobFailure,
    JobPage,
    JobRun,
    JobSelector,
    LaterStep,
    OperationResult,
)
from celery_strategies.admin.removal import RemovalResult
from celery_strategies.admin.rollback import RollbackResult
from celery_strategies.admin.snapshot import JobState, Snapshot
from celery_strategies.broker.models import Backlog, Retention, RunOutcome
from celery_strategies.broker.models.ids import Target
from celery_strategies.broker.operations.audit import Actor, AuditEntry
from celery_strategies.broker.operations.limits import Limit
from celery_strategies.broker.operations.workers import RegisteredWorker
from celery_strategies.checks import Finding
from celery_strategies.simulation.strategy import simulate_strategy
from celery_strategies.stats.buckets import RESOLUTIONS
from celery_strategies.stats.models import (
    COUNTERS,
    Stats,
    Usage,
    UsageByTenant,
    UsageCounters,
    shorten_name,
)

__all__ = [
    "COUNTERS",
    "RESOLUTIONS",
    "Actor",
    "AuditEntry",
    "Backlog",
    "CancelResult",
    "Change",
    "Client",
    "Explanation",
    "FailureGroup",
    "FailureGroups",
    "FetchStep",
    "Finding",
    "Job",
    "JobFailure",
    "JobNotFoundError",
    "JobPage",
    "JobRun",
    "JobSelector",
    "JobState",
    "LaterStep",
    "Limit",
    "OperationResult",
    "Reason",
    "RegisteredWorker",
    "RemovalResult",
    "Retention",
    "RollbackResult",
    "RunOutcome",
    "Snapshot",
    "Stats",
    "Target",
    "Usage",
    "UsageByTenant",
    "UsageCounters",
    "check_jobs",
    "run_checks",
    "shorten_name",
    "simulate_strategy",
]
