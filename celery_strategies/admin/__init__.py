"""The Python API for inspecting and controlling queues. The commands and the dashboard are built on it.

Its entry point is `Client`, which returns typed values and prints nothing. Only the names in `__all__` are public.
"""

from celery_strategies.admin.client import Client
from celery_strategies.admin.explain import Explanation, FetchStep, JobNotFoundError, Reason
from celery_strategies.admin.migration.removal import RemovalResult
from celery_strategies.admin.migration.rollback import RollbackResult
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
from celery_strategies.admin.snapshot import JobState
from celery_strategies.broker.models import Backlog, RunOutcome
from celery_strategies.broker.operations.audit import Actor, AuditEntry

__all__ = [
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
    "Job",
    "JobFailure",
    "JobNotFoundError",
    "JobPage",
    "JobRun",
    "JobSelector",
    "JobState",
    "LaterStep",
    "OperationResult",
    "Reason",
    "RemovalResult",
    "RollbackResult",
    "RunOutcome",
]
