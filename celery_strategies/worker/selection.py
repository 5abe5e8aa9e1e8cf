"""Decide whether a starting worker gets our pool.

A stock worker must not import Celery's consumer here. That module binds ``build_tracer`` on import, and Sentry may
replace the function in a later receiver of ``worker_init``.
"""

from __future__ import annotations

from dataclasses import replace

from celery import concurrency, signals
from celery.concurrency.base import BasePool
from celery.utils.log import get_logger
from celery.worker import WorkController

from celery_strategies.cluster.placement import validate_stock_worker
from celery_strategies.errors import ImproperlyConfigured, invalid_setting
from celery_strategies.publishing import unique
from celery_strategies.settings import POOLS, Settings, load_settings
from celery_strategies.worker.recorder import Recorder

logger = get_logger(__name__)

GREEN_POOLS = ("gevent", "eventlet")


def configure_worker(worker: WorkController) -> None:
    """Install our pool in a worker that asks for it. A stock worker only frees unique keys, and can be recorded.

    Celery only logs what a ``worker_init`` receiver raises. An invalid configuration therefore installs a pool that
    ends the worker with the error.
    """
    try:
        settings = load_settings(
            worker.app.conf,
            worker.options.get("strategies_strategy"),
            worker.options.get("strategies_rank") or (),
            worker.options.get("strategies_consumer_priority"),
            worker.options.get("strategies_partition"),
        )
        if _uses_strategies(worker, settings):
            from celery_strategies.worker.boot import install_pool

            if worker.options.get("strategies_without_fair_share"):
                settings = replace(settings, without_fair_share=True)
            install_pool(worker, settings)
        else:
            validate_stock_worker(settings)
            if settings.fair_share:
                signals.task_received.connect(Recorder(worker.app, settings).watch, weak=False)
            if unique.has_unique_tasks():
                signals.task_received.connect(unique.release_on_stock_worker)
    except ImproperlyConfigured as error:
        worker.pool_cls = _create_failing_pool_class(error)


def _uses_strategies(worker: WorkController, settings: Settings) -> bool:
    """Return whether the worker has ``-P strategies``, or a green ``-P`` that matches ``strategies_pool``.

    Raises:
        ImproperlyConfigured: ``-P strategies`` is combined with a green ``strategies_pool``.
    """
    selected = concurrency.get_implementation(worker.pool_cls)
    is_ours = f"{selected.__module__}:{selected.__name__}" == POOLS["prefork"]
    if settings.pool not in GREEN_POOLS:
        return is_ours
    if is_ours:
        rule = f"needs `celery worker -P {settings.pool}`, so that Celery monkey-patches the process first"
        raise invalid_setting("strategies_pool", settings.pool, rule)
    return bool(selected.__module__ == f"celery.concurrency.{settings.pool}")


def _create_failing_pool_class(error: ImproperlyConfigured) -> type[BasePool]:
    """Return a pool class that logs *error* and exits. Celery constructs the pool after it has set up logging."""

    class FailingPool(BasePool):
        def __init__(self, *_: object, **__: object) -> None:
            """Log the configuration error, and raise SystemExit with status 1."""
            logger.critical("%s", error)
            raise SystemExit(1)

    return FailingPool
