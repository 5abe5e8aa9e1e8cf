"""Make this package known to Celery: a pool, command-line options, a signal, the task sender.

Owns every change to what belongs to Celery, in one place:

* ``celery.concurrency.ALIASES`` and the ``--pool`` choices of ``celery worker``, which are frozen
  before any plugin loads: ``-P strategies``;
* Kombu's names of transports and Celery's names of result backends: ``valkey://``;
* the ``worker_init`` signal, through which a worker with that pool becomes one of ours;
* ``AMQP._create_task_sender``, the one patch. ``before_task_publish`` swallows exceptions and
  ``Celery.amqp_cls`` is copied when an app is made, so nothing else can change a publish, or fail
  it, in every app.

Each ``celery`` command of an environment loads this package, also for apps that do not use it. So
an app without our settings publishes as ever.
"""

from __future__ import annotations

import sys
from typing import Any

from celery import concurrency, signals
from celery.app.amqp import AMQP
from celery.app.backends import BACKEND_ALIASES
from kombu.transport import TRANSPORT_ALIASES

from celery_strategies.errors import not_redis
from celery_strategies.publishing.sender import wrap
from celery_strategies.settings import STRATEGIES

__all__ = ("install", "offer_options")

POOL = "strategies"


def install() -> None:
    """Install this package in the process. Calling it again does nothing."""
    if POOL in concurrency.ALIASES:
        return
    concurrency.ALIASES[POOL] = "celery_strategies.pools.prefork:ProcessPool"
    for names in (TRANSPORT_ALIASES, BACKEND_ALIASES):
        names.setdefault("valkey", names["redis"])
    TRANSPORT_ALIASES.setdefault("valkeys", _refuse_valkeys)  # type: ignore[arg-type]
    if "celery.bin.worker" in sys.modules:
        offer_options()
    signals.worker_init.connect(_prepare_worker, weak=False, dispatch_uid="celery_strategies")
    create_sender = AMQP._create_task_sender
    AMQP._create_task_sender = lambda amqp: wrap(amqp, create_sender(amqp))


def offer_options() -> None:
    """Give ``celery worker`` our pool and our options. Calling it again does nothing."""
    from celery.bin.base import CeleryOption
    from celery.bin.worker import WORKERS_POOL, worker

    if any(param.name == "strategy" for param in worker.params):
        return
    # They are frozen when that module is imported.
    WORKERS_POOL.choices = tuple(dict.fromkeys([*WORKERS_POOL.choices, POOL]))
    options: dict[str, dict[str, Any]] = {
        "--strategy": {
            "metavar": "NAME",
            "help": f"How this worker picks the next queue: {', '.join(STRATEGIES)}. "
            "It overrides the setting strategies_strategy.",
        },
        "--rank": {
            "metavar": "QUEUE=N",
            "multiple": True,
            "help": "Rank of a queue for this worker, lower first; may be repeated. "
            "It overrides the setting strategies_ranks.",
        },
        "--consumer-priority": {
            "metavar": "N",
            "type": int,
            "help": "While a worker with a higher number reads a queue, this one stands by. "
            "It overrides the setting strategies_consumer_priority.",
        },
    }
    for name, details in options.items():
        worker.params.append(CeleryOption([name], help_group="Options of -P strategies", **details))


def _refuse_valkeys() -> None:
    # Kombu turns TLS on for "rediss" alone. It would suggest "valkey", which sends the password as plain text.
    raise not_redis("valkeys")


def _prepare_worker(sender: Any, **_: Any) -> None:
    # A producer must not load a worker's code.
    from celery_strategies.worker.boot import prepare

    prepare(sender)
