"""Configure a Celery worker that was started with ``-P strategies``."""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import replace

from celery import Celery, concurrency
from celery.concurrency.base import BasePool
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import WorkController

from celery_strategies.broker.connect import open_store, validate_broker, validate_server
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.errors import ImproperlyConfigured, invalid_setting
from celery_strategies.events.bus import get_subscription_ranks
from celery_strategies.pools.prefork import ProcessPool
from celery_strategies.settings import POOLS, Settings, load_settings
from celery_strategies.worker.autoscaler import BacklogAutoscaler
from celery_strategies.worker.locks import RedisLockStep
from celery_strategies.worker.retries import wrap_retry_publishing
from celery_strategies.worker.slots import SlotsStep

logger = get_logger(__name__)

GREEN_POOLS = ("gevent", "eventlet")
#: In seconds. Without these, Celery notices a silent connection after a minute, or never.
DEFAULT_TRANSPORT_OPTIONS = {"socket_timeout": 5, "health_check_interval": 3}
#: A retry that cannot be published fails. This policy tries for a minute; Celery's gives up after half a second.
DEFAULT_PUBLISH_RETRY_POLICY = {
    "max_retries": 60,
    "interval_start": 0,
    "interval_step": 0.2,
    "interval_max": 1,
}


def configure_worker(worker: WorkController) -> None:
    """Install the pool, the bootsteps and the autoscaler in a starting worker. Leave a stock worker unchanged.

    Celery only logs what a ``worker_init`` receiver raises. An invalid configuration therefore installs a pool that
    ends the worker with the error.
    """
    try:
        settings = load_settings(
            worker.app.conf,
            worker.options.get("strategy"),
            worker.options.get("rank") or (),
            worker.options.get("consumer_priority"),
        )
        if not _uses_strategies(worker, settings):
            return
        settings = replace(settings, ranks={**get_subscription_ranks(worker.app), **settings.ranks})
        _validate_redis(worker.app)
        worker.pool_cls = _create_pool_class(settings)
    except ImproperlyConfigured as error:
        worker.pool_cls = _create_failing_pool_class(error)
        return

    worker.app.steps["worker"].add(RedisLockStep)
    worker.app.steps["consumer"].add(SlotsStep)
    worker.autoscaler_cls = BacklogAutoscaler
    conf = worker.app.conf
    # A reservation survives the loss of a connection, so Celery must not cancel the job.
    conf.worker_cancel_long_running_tasks_on_connection_loss = False
    conf.broker_transport_options = {
        **DEFAULT_TRANSPORT_OPTIONS,
        **(conf.broker_transport_options or {}),
    }
    conf.add_defaults({"task_publish_retry_policy": DEFAULT_PUBLISH_RETRY_POLICY})
    wrap_retry_publishing(worker.app)
    wait_for_soft_shutdown = worker.wait_for_soft_shutdown

    def begin_cold_shutdown() -> None:
        """Stop fetching, and list the running jobs for Celery, which waits for them and then cancels them."""
        worker.pool.on_close()
        worker.pool.sync_worker_state()
        wait_for_soft_shutdown()

    worker.wait_for_soft_shutdown = begin_cold_shutdown


def _uses_strategies(worker: WorkController, settings: Settings) -> bool:
    """Return whether the worker has ``-P strategies``, or a green ``-P`` that matches ``strategies_pool``.

    Raises:
        ImproperlyConfigured: ``-P strategies`` is combined with a green ``strategies_pool``.
    """
    selected = concurrency.get_implementation(worker.pool_cls)
    if settings.pool not in GREEN_POOLS:
        return selected is ProcessPool
    if selected is ProcessPool:
        rule = f"needs `celery worker -P {settings.pool}`, so that Celery monkey-patches the process first"
        raise invalid_setting("strategies_pool", settings.pool, rule)
    return bool(selected.__module__ == f"celery.concurrency.{settings.pool}")


def _validate_redis(app: Celery) -> None:
    """Raise ImproperlyConfigured for an unsupported broker. An unreachable server is accepted: it may start later."""
    with app.connection_for_read() as connection:
        validate_broker(connection)
        with closing(open_store(connection)) as store, suppress(ConnectionLost):
            validate_server(store)


def _create_pool_class(settings: Settings) -> type[BasePool]:
    """Return a subclass of the configured pool that carries the settings.

    Raises:
        ImproperlyConfigured: A package that the pool needs is not installed.
    """
    try:
        base = symbol_by_name(POOLS[settings.pool])
    except ImportError as error:
        rule = f"needs `pip install {error.name}`"
        raise invalid_setting("strategies_pool", settings.pool, rule) from error
    return type(base.__name__, (base,), {"settings": settings, "__module__": base.__module__})


def _create_failing_pool_class(error: ImproperlyConfigured) -> type[BasePool]:
    """Return a pool class that logs *error* and exits. Celery constructs the pool after it has set up logging."""

    class FailingPool(BasePool):
        def __init__(self, *_: object, **__: object) -> None:
            logger.critical("%s", error)
            raise SystemExit(1)

    return FailingPool
