"""Queue strategies, fair share and global limits for Celery workers on Redis.

Importing the package registers it with Celery. Call ``setup(app)`` where the app is created, so that both producers
and workers load it.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a package with a plugin is imported before it starts.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from celery_strategies.errors import (
    CheckpointError,
    FairShareError,
    ImproperlyConfigured,
    JobCancelled,
    JobInterrupted,
    JobYielded,
    LimitError,
    StrategiesError,
    UniqueKeyError,
)
from celery_strategies.patches import install, setup
from celery_strategies.publishing.batch import publish
from celery_strategies.publishing.current import current_tenant, tenant
from celery_strategies.publishing.limits import limit, limits_concurrency
from celery_strategies.publishing.middleware import tenant_middleware
from celery_strategies.publishing.tenant import NO_TENANT, Publication, Tenant
from celery_strategies.unique.declarations import debounce, unique
from celery_strategies.version import __version__

if TYPE_CHECKING:
    from celery_strategies.admin import Backlog, Client, JobSelector, JobState
    from celery_strategies.consumer.mixin import StrategyConsumerMixin
    from celery_strategies.execution.backoff import Backoff
    from celery_strategies.execution.coroutines import lifespan
    from celery_strategies.execution.costs import settle_cost
    from celery_strategies.execution.current import fencing_token
    from celery_strategies.resumable.checkpoints import checkpoint, last_checkpoint
    from celery_strategies.resumable.loops import checkpointed

__all__ = (
    "NO_TENANT",
    "Backlog",
    "Backoff",
    "CheckpointError",
    "Client",
    "FairShareError",
    "ImproperlyConfigured",
    "JobCancelled",
    "JobInterrupted",
    "JobSelector",
    "JobState",
    "JobYielded",
    "LimitError",
    "Publication",
    "StrategiesError",
    "StrategyConsumerMixin",
    "Tenant",
    "UniqueKeyError",
    "__version__",
    "checkpoint",
    "checkpointed",
    "current_tenant",
    "debounce",
    "fencing_token",
    "last_checkpoint",
    "lifespan",
    "limit",
    "limits_concurrency",
    "publish",
    "settle_cost",
    "setup",
    "tenant",
    "tenant_middleware",
    "unique",
)

#: Names that most producers do not need, and their modules. They are imported on first use.
_LAZY_IMPORTS = {
    **dict.fromkeys(("Backlog", "Client", "JobSelector", "JobState"), "celery_strategies.admin"),
    "Backoff": "celery_strategies.execution.backoff",
    "StrategyConsumerMixin": "celery_strategies.consumer.mixin",
    "checkpoint": "celery_strategies.resumable.checkpoints",
    "checkpointed": "celery_strategies.resumable.loops",
    "last_checkpoint": "celery_strategies.resumable.checkpoints",
    "lifespan": "celery_strategies.execution.coroutines",
    "settle_cost": "celery_strategies.execution.costs",
    "fencing_token": "celery_strategies.execution.current",
}


def __getattr__(name: str) -> object:
    if name in _LAZY_IMPORTS:
        return getattr(import_module(_LAZY_IMPORTS[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


install()
