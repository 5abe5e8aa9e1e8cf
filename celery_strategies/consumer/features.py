"""The base class of the features, and the list of them. This is not a public API.

A feature is a folder of ``contrib``, with any Lua and keys of its own. The core knows only :class:`Feature`, and calls
its hooks. ``broker/lua/jobs/_hooks.lua`` does the same for the scripts, which ``broker/scripts.py`` finds by their
folders.

One list names the features. If they registered themselves, the order of calls would depend on the order of imports.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any, Literal, Protocol

from kombu.utils.imports import symbol_by_name

if TYPE_CHECKING:
    from celery import Celery, Task

    from celery_strategies.broker.models import Envelope, HeartbeatReply
    from celery_strategies.broker.store import Store
    from celery_strategies.consumer.ipc.shared import SharedState
    from celery_strategies.settings import Settings

#: A feature of the sidecar has only ``create_duties``, so that the sidecar need not load the others.
type Host = Literal["worker", "sidecar"]

#: The features in the order of their calls, each with its host. A producer loads none.
FEATURES: dict[str, Host] = {
    "celery_strategies.contrib.resumable.feature:ResumableJobs": "worker",
    "celery_strategies.contrib.deduplication.feature:Deduplication": "worker",
    "celery_strategies.contrib.topics.feature:Topics": "worker",
    "celery_strategies.contrib.stats.updater:Statistics": "sidecar",
}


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


class Feature[DeliveryT, GateT]:  # TaskDelivery and Gate, whose modules import this one.
    """The hooks through which a feature takes part in a worker. By default, they do nothing.

    A process has one instance of each subclass, for all its apps and threads, so a subclass keeps no state. Stock
    workers load it too, and must not import ``worker/execution`` (see ``worker/selection.py``). So a feature
    imports lazily what needs that package.
    """

    # As a worker starts

    def preload(self) -> None:
        """Import what the hooks need. By the time that a worker forks a child, a deploy may have replaced the files."""

    def get_queue_ranks(self, app: Celery) -> Mapping[str, int]:
        """Return the ranks of some queues, which ``strategies_ranks`` overrides."""
        return {}

    def validate_tasks(self, app: Celery, settings: Settings) -> None:
        """Raise ImproperlyConfigured for an invalid option of a task."""

    def check_tasks(self, app: Celery, settings: Settings) -> Iterable[tuple[str, str]]:
        """Return warnings about the app's tasks, each as a message and a hint. ``doctor`` shows them too."""
        return ()

    def prepare_task(self, task: Task) -> None:
        """Prepare a task before a process runs its first job."""

    def prepare_stock_worker(self) -> None:
        """Prepare a worker that has no ``-P strategies``."""

    def get_gates(self) -> Iterable[GateT]:
        """Return gates that follow those in ``worker/execution/admission.py``."""
        return ()

    # For each job

    def on_open(self, delivery: DeliveryT) -> None:
        """Read a message that has been decoded."""

    def on_start(self, delivery: DeliveryT) -> None:
        """Take part in a job that starts. This may set ``delivery.hooks``, which are then called around the run."""

    def get_lost_job_properties(self, envelope: Envelope) -> Mapping[str, object]:
        """Return the message properties that a retry inherits, if Celery retries the job of a dead child."""
        return {}

    # In the background

    def restore_state(self, app: Celery, channel: Any) -> None:
        """Write over a Kombu channel what Redis may have lost. See ``worker/restore.py``."""

    def create_duties(self, worker: SharedState) -> Iterable[Duty]:
        """Return periodic work for a worker's sidecar."""
        return ()


@cache
def get_features(host: Host = "worker") -> tuple[Feature[Any, Any], ...]:
    """Return the features of a host. The first call imports them."""
    return tuple(symbol_by_name(name)() for name in FEATURES if FEATURES[name] == host)


def get_queue_ranks(app: Celery) -> dict[str, int]:
    """Return the ranks that all features give to queues. The app's tasks must be imported."""
    ranks: dict[str, int] = {}
    for feature in get_features():
        ranks.update(feature.get_queue_ranks(app))
    return ranks


def create_duties(worker: SharedState) -> list[Duty]:
    """Return the duties of all features."""
    return [duty for feature in get_features("sidecar") for duty in feature.create_duties(worker)]
