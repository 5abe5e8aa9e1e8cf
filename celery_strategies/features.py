"""Where the features join the core. The core imports no feature: it calls the functions of this module.

A feature is a folder with its own Python, Lua and keys. Each function here imports what it needs when it is called, so
a producer never loads what only workers use. ``broker/lua/jobs/_hooks.lua`` does the same for the scripts, and
``ClusterTransport`` in ``broker/connect.py`` for a cluster.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from celery import Celery, Task

    from celery_strategies.broker.models import HeartbeatReply
    from celery_strategies.broker.models.messages import Envelope
    from celery_strategies.broker.store import Store
    from celery_strategies.checks import Finding
    from celery_strategies.execution.admission import Gate
    from celery_strategies.execution.delivery import TaskDelivery
    from celery_strategies.ipc.shared import SharedState
    from celery_strategies.settings import Settings


def get_lua_modules() -> tuple[ModuleType, ...]:
    """Return the modules whose ``TEMPLATES``, constants and enums the scripts can use. See ``broker/scripts.py``."""
    from celery_strategies.deduplication import keys as unique_keys
    from celery_strategies.resumable import keys as resumable_keys
    from celery_strategies.resumable import models as resumable_models
    from celery_strategies.stats import keys as stats_keys

    return resumable_keys, resumable_models, stats_keys, unique_keys


# As a worker starts


def preload() -> None:
    """Import what a worker needs later. By the time that it forks a child, a deploy may have replaced the files."""
    import celery_strategies.deduplication.worker  # noqa: F401

    get_lua_modules()


def get_queue_ranks(app: Celery) -> dict[str, int]:
    """Return the ranks of some queues, which ``strategies_ranks`` overrides. The app's tasks must be imported."""
    from celery_strategies.topics import get_subscription_ranks

    return get_subscription_ranks(app)


def validate_tasks(app: Celery, settings: Settings) -> None:
    """Raise ImproperlyConfigured for an invalid option of a task."""
    from celery_strategies.deduplication import declarations
    from celery_strategies.resumable import options

    options.validate_tasks(app, settings)
    declarations.validate_tasks(app)


def check_app(app: Celery, settings: Settings) -> Iterator[Finding]:
    """Yield warnings about an app. ``doctor`` shows them too."""
    from celery_strategies.resumable.options import check_options

    return check_options(app, settings)


def prepare_task(task: Task) -> None:
    """Prepare a task before a process runs its first job."""
    from celery_strategies.resumable.job import observe_before_start

    observe_before_start(task)


def prepare_stock_worker() -> None:
    """Prepare a worker that has no ``-P strategies``."""
    from celery_strategies.deduplication import stock

    stock.prepare_stock_worker()


def get_gates() -> tuple[Gate, ...]:
    """Return the gates that follow those in ``execution/admission.py``."""
    from celery_strategies.deduplication.worker import claim_start

    return (claim_start,)


# For each job


def on_open(delivery: TaskDelivery) -> None:
    """Read a message that has been decoded."""
    from celery_strategies.deduplication.worker import add_debounce_lock
    from celery_strategies.resumable.job import read_yield

    read_yield(delivery)
    add_debounce_lock(delivery)


def on_start(delivery: TaskDelivery) -> None:
    """Take part in a job that starts. This may set ``delivery.hooks``, which are then called around the run."""
    from celery_strategies.resumable.job import attach_checkpointer

    attach_checkpointer(delivery)


def get_lost_job_properties(envelope: Envelope) -> dict[str, object]:
    """Return the message properties that a retry inherits, if Celery retries the job of a dead child."""
    from celery_strategies.resumable.job import get_saved_properties

    return get_saved_properties(envelope)


# In the background


class Duty(Hashable, Protocol):
    """Periodic work that the sidecar does for a feature."""

    #: When :meth:`run` is due, in ``time.monotonic()`` seconds.
    next_run: float

    def on_heartbeat(self, reply: HeartbeatReply) -> None:
        """Take note of the reply to a heartbeat."""

    def run(self, store: Store) -> Iterator[None]:
        """Do the work. Yield between calls to Redis, so that heartbeats are not delayed."""

    def finish(self, store: Store) -> None:
        """Do what is left. The worker's last process calls this."""


def create_duties(worker: SharedState) -> list[Duty]:
    """Return the duties of a worker's sidecar."""
    from celery_strategies.stats.reporter import UsageReporter

    return [UsageReporter(worker)]


def restore_state(app: Celery, channel: Any) -> None:
    """Write over a Kombu channel what Redis may have lost. See ``worker/restore.py``."""
    from celery_strategies.topics import restore_subscriptions

    restore_subscriptions(app, channel)
