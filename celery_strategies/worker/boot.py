"""Make a Celery worker one of ours, if it was started with ``-P strategies``."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

from celery import concurrency
from celery.concurrency.base import BasePool
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger

from celery_strategies.broker.connect import check_broker, check_server, open_store
from celery_strategies.broker.connection import LostError
from celery_strategies.errors import ImproperlyConfigured, invalid_setting
from celery_strategies.events.bus import get_subscription_ranks
from celery_strategies.pools.prefork import ProcessPool
from celery_strategies.settings import POOLS, Settings, load_settings

logger = get_logger(__name__)

GREEN = ("gevent", "eventlet")
#: Connections also end by falling silent. Celery's own would wait for ever, or notice it after a minute. In seconds.
SILENCE = {"socket_timeout": 5, "health_check_interval": 3}
#: A task that is to be tried again is lost if that cannot be published. Celery gives up after half a second, this after
#: a minute without Redis.
PATIENCE = {"max_retries": 60, "interval_start": 0, "interval_step": 0.2, "interval_max": 1}


def prepare(worker: Any) -> None:
    """Give a worker that is about to start our pool, our consumer steps and our autoscaler.

    Celery logs what a receiver of its signal raises, and goes on. So a wrong configuration becomes a pool that
    refuses to start.
    """
    try:
        settings = load_settings(
            worker.app.conf,
            worker.options.get("strategy"),
            worker.options.get("rank") or (),
            worker.options.get("consumer_priority"),
        )
        if not is_ours(worker, settings):
            return
        settings = replace(settings, ranks={**get_subscription_ranks(worker.app), **settings.ranks})
        with worker.app.connection_for_read() as connection:
            check_broker(connection)
            store = open_store(connection)
            # A worker may start before its Redis does.
            with closing(store.link), suppress(LostError):
                check_server(store)
        try:
            pool = symbol_by_name(POOLS[settings.pool])
        except ImportError as error:
            rule = f"needs `pip install {error.name}`"
            raise invalid_setting("strategies_pool", settings.pool, rule) from error
        worker.pool_cls = type(
            pool.__name__, (pool,), {"settings": settings, "__module__": pool.__module__}
        )
    except ImproperlyConfigured as error:
        worker.pool_cls = refusal(error)
        return

    # Heavy, and only for workers.
    from celery_strategies.worker.consumer import Autoscaler, SlotsStep

    worker.app.steps["consumer"].add(SlotsStep)
    worker.autoscaler_cls = Autoscaler
    conf = worker.app.conf
    # A task survives the loss of a connection here: Celery must not cancel it.
    conf.worker_cancel_long_running_tasks_on_connection_loss = False
    conf.broker_transport_options = {**SILENCE, **(conf.broker_transport_options or {})}
    conf.add_defaults({"task_publish_retry_policy": PATIENCE})
    wait = worker.wait_for_soft_shutdown

    def begin_cold_shutdown() -> None:
        """Fetch nothing more, and show Celery what runs, since it will cancel that."""
        worker.pool.on_close()
        worker.pool.show()
        wait()

    worker.wait_for_soft_shutdown = begin_cold_shutdown


def is_ours(worker: Any, settings: Settings) -> bool:
    """Whether the worker was started for us: with ``-P strategies``, or green and with ``strategies_pool``."""
    chosen = concurrency.get_implementation(worker.pool_cls)
    if settings.pool not in GREEN:
        return chosen is ProcessPool
    if chosen is ProcessPool:
        rule = f"needs `celery worker -P {settings.pool}`: Celery has to patch the process before all else"
        raise invalid_setting("strategies_pool", settings.pool, rule)
    return bool(chosen.__module__ == f"celery.concurrency.{settings.pool}")


def refusal(error: ImproperlyConfigured) -> type[BasePool]:
    """Return a pool that says why it cannot be made, and ends the program. When Celery makes it, the log is open."""

    class Refusal(BasePool):
        def __init__(self, *_: Any, **__: Any) -> None:
            logger.critical("%s", error)
            raise SystemExit(1)

    return Refusal
