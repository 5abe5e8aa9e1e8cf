"""The values of lower layers that the commands and the dashboard display. They are not part of the public API.

The commands and the dashboard import them from here, because they must not import those layers.
"""

from celery_strategies.broker.models.ids import Target, normalize_tenant
from celery_strategies.broker.operations.limits import Limit
from celery_strategies.broker.operations.workers import RegisteredWorker
from celery_strategies.contrib.stats.buckets import RESOLUTIONS
from celery_strategies.contrib.stats.models import (
    COUNTERS,
    Stats,
    Usage,
    UsageByTenant,
    WorkerUsage,
    fill_backlogs,
)
from celery_strategies.worker.checks import Finding

__all__ = [
    "COUNTERS",
    "RESOLUTIONS",
    "Finding",
    "Limit",
    "RegisteredWorker",
    "Stats",
    "Target",
    "Usage",
    "UsageByTenant",
    "WorkerUsage",
    "fill_backlogs",
    "normalize_tenant",
]
