"""Strategies for Celery workers on Redis: each free slot asks for its next job, and Redis answers.

Importing this package installs it in the process: import it where the app or its configuration is
made, which producers and workers share.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from celery_strategies.errors import (
    FairShareError,
    ImproperlyConfigured,
    LimitError,
    StrategiesError,
)
from celery_strategies.install import install
from celery_strategies.publishing.batch import publish
from celery_strategies.publishing.limits import limit, limits_concurrency
from celery_strategies.publishing.tenant import NO_TENANT, Publication
from celery_strategies.version import __version__

if TYPE_CHECKING:
    from celery_strategies.consumer.mixin import StrategyConsumerMixin
    from celery_strategies.pools.coroutines import lifespan
    from celery_strategies.pools.fencing import fencing_term

__all__ = (
    "NO_TENANT",
    "FairShareError",
    "ImproperlyConfigured",
    "LimitError",
    "Publication",
    "StrategiesError",
    "StrategyConsumerMixin",
    "__version__",
    "fencing_term",
    "lifespan",
    "limit",
    "limits_concurrency",
    "publish",
)

#: What a producer has no use for, and the module that has it.
_LAZY = {
    "StrategyConsumerMixin": "celery_strategies.consumer.mixin",
    "lifespan": "celery_strategies.pools.coroutines",
    "fencing_term": "celery_strategies.pools.fencing",
}


def __getattr__(name: str) -> Any:
    if name in _LAZY:
        return getattr(import_module(_LAZY[name]), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


install()
