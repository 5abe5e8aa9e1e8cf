"""Register the package with Celery and Kombu.

All process-wide changes are made here:

* the ``strategies`` pool alias and the additional options of ``celery worker``;
* the ``valkey://`` scheme, and those of a cluster, for brokers and result backends;
* a ``worker_init`` receiver, which sets up workers that use the pool, and in every worker
  undoes a side effect of importing Celery's consumer early (``look_up_tracer_late``);
* the wrapper around Celery's task sender, and those around ``apply()`` for eager jobs;
* the extension of Kombu's ``queue_purge``, which Celery's ways to purge a queue all call.

Only declaring a unique or debounced task makes another: see ``publishing/unique.py``.

Every ``celery`` command loads this package through its entry point, so none of these changes may
affect an app without ``strategies_*`` settings.
"""

from __future__ import annotations

import sys
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NoReturn

from celery import concurrency, current_app, signals
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES, virtual

from celery_strategies.cluster.partitions import CLUSTER_SCHEMES
from celery_strategies.errors import unsupported_broker
from celery_strategies.publishing.eager import extend_apply
from celery_strategies.publishing.sender import get_used_priorities, wrap_task_sender
from celery_strategies.settings import POOLS
from celery_strategies.strategies import STRATEGIES
from celery_strategies.upstream import patch_task_sender

if TYPE_CHECKING:
    from celery.worker import WorkController


POOL_ALIAS = "strategies"
OPTION_GROUP = "Strategies Options"


def install() -> None:
    """Register the pool, URL schemes and hooks in this process. Idempotent."""
    if POOL_ALIAS in concurrency.ALIASES:
        return
    concurrency.ALIASES[POOL_ALIAS] = POOLS["prefork"]
    for aliases in (TRANSPORT_ALIASES, BACKEND_ALIASES):
        aliases.setdefault("valkey", aliases["redis"])
    for scheme in CLUSTER_SCHEMES:
        TRANSPORT_ALIASES[scheme] = "celery_strategies.cluster.transport:Transport"
        BACKEND_ALIASES[scheme] = "celery_strategies.cluster.backend:ClusterBackend"
    TRANSPORT_ALIASES.setdefault("valkeys", _reject_valkeys_scheme)  # type: ignore[arg-type]
    if "celery.bin.worker" in sys.modules:
        add_worker_options()
    signals.worker_init.connect(_on_worker_init, weak=False, dispatch_uid="celery_strategies")
    patch_task_sender(wrap_task_sender)
    extend_apply()
    _extend_queue_purge()


def add_worker_options() -> None:
    """Add ``-P strategies`` and its options to the ``celery worker`` command. Idempotent."""
    from celery.bin.base import CeleryOption
    from celery.bin.worker import WORKERS_POOL, worker

    if any(param.name == "strategy" for param in worker.params):
        return
    # Celery computes the choices on import, before any plugin can register a pool alias.
    WORKERS_POOL.choices = tuple(dict.fromkeys([*WORKERS_POOL.choices, POOL_ALIAS]))
    option = partial(CeleryOption, help_group=OPTION_GROUP)
    worker.params += [
        option(
            ["--strategy"],
            metavar="NAME",
            help=f"How the worker chooses the next queue: {', '.join(STRATEGIES)}, "
            "or the import path of a function. Overrides strategies_strategy.",
        ),
        option(
            ["--rank"],
            metavar="QUEUE=N",
            multiple=True,
            help="Rank of a queue, lowest first. Can be repeated. Overrides strategies_ranks.",
        ),
        option(
            ["--consumer-priority"],
            metavar="N",
            type=int,
            help="Stay on standby while a worker with a higher priority consumes the queue. "
            "Overrides strategies_consumer_priority.",
        ),
        option(
            ["--partition"],
            metavar="NAME",
            help="On a Redis Cluster, the partition that the worker serves: one of a spread queue, or a former "
            "one to drain. Overrides strategies_partition.",
        ),
    ]


def _extend_queue_purge() -> None:
    """Make Kombu's ``queue_purge`` also delete the jobs that workers have moved out of Kombu's lists."""
    channel_class: Any = virtual.Channel
    queue_purge = channel_class.queue_purge

    @wraps(queue_purge)
    def purge_all_jobs(channel: Any, queue: str, **options: object) -> int:
        """Run Kombu's purge and then, on Redis, ours. Return the total number of deleted jobs."""
        deleted: int = queue_purge(channel, queue, **options)
        if channel.connection.driver_type != "redis":
            return deleted
        from celery_strategies.cluster.purge import purge_hidden_jobs  # Imports redis-py.

        priorities = get_used_priorities(current_app, queue, channel.priority_steps)
        return deleted + purge_hidden_jobs(channel, queue, priorities, deleted)

    channel_class.queue_purge = purge_all_jobs


def _reject_valkeys_scheme() -> NoReturn:
    """Reject ``valkeys://``, since Kombu enables TLS only for ``rediss://``.

    Kombu's own error would suggest ``valkey://``, which sends the password unencrypted.
    """
    raise unsupported_broker("valkeys")


def _on_worker_init(sender: WorkController, **_: object) -> None:
    """Set up a starting worker. The import is deferred so that producers never load worker code."""
    from celery_strategies.worker.boot import configure_worker

    configure_worker(sender)
