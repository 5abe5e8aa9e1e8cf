"""Close the connections on which jobs have published and stored results, once no job has ended for a while."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from celery import Celery

from celery_strategies.broker.models import Reservation
from celery_strategies.broker.pool import SPARE_SECONDS, call_later
from celery_strategies.broker.unused import close_unused_of_backend
from celery_strategies.consumer.slot import Slot
from celery_strategies.execution import upstream
from celery_strategies.execution.delivery import TaskDelivery
from celery_strategies.execution.runner import TaskConsumer, TaskRunner
from celery_strategies.utils import override_item

#: Has the result backend of the current thread or greenlet, once that has one.
_own = threading.local()


def close_own_backend() -> None:
    """Close the backend of a greenlet that is ending. The garbage collector would take hundreds of jobs to do so."""
    if (backend := getattr(_own, "backend", None)) is not None:
        close_unused_of_backend(backend)


class ConnectionSweeper:
    """Knows the result backends of a process, of which Celery creates one for each thread or greenlet.

    Args:
        app: The Celery app.
        sweep: Is called with the backends, and closes what is unused.
    """

    def __init__(self, app: Celery, sweep: Callable[[list[Any]], None]) -> None:
        self._app, self._sweep = app, sweep
        self._backends: WeakSet[Any] = WeakSet([app.backend])
        #: Guards the set, to which other threads add.
        self._lock = threading.Lock()
        #: Held from the start of the timer until its sweep.
        self._timer_lock = threading.Lock()
        self._sweep_at = 0.0

    @contextmanager
    def track_backends(self) -> Iterator[None]:
        """Note the backends that the app creates inside the block. Afterwards there are no sweeps."""
        create_backend = upstream.get_backend_factory(self._app)

        def create_and_track() -> Any:
            _own.backend = backend = create_backend()
            with self._lock:
                self._backends.add(backend)
            return backend

        with override_item(vars(self._app), "_get_backend", create_and_track):
            yield
        self._sweep = lambda _: None  # The app of an embedded worker lives on.

    def on_job_end(self) -> None:
        """Plan a sweep, or postpone it."""
        self._sweep_at = time.monotonic() + SPARE_SECONDS
        if self._timer_lock.acquire(blocking=False):
            call_later(SPARE_SECONDS, self._sweep_when_due)

    def _sweep_when_due(self) -> None:
        """Sweep, or wait on if a job has ended since the timer was started."""
        if (delay := self._sweep_at - time.monotonic()) > 0:
            call_later(delay, self._sweep_when_due)
            return
        self._timer_lock.release()
        with self._lock:
            backends = list(self._backends)
        self._sweep(backends)


class SweepingConsumer(TaskConsumer):
    """The fetch loop of a slot that tells a sweeper about its jobs."""

    def __init__(
        self,
        runner: TaskRunner,
        slot: Slot,
        create_delivery: Callable[[Slot, Reservation], TaskDelivery],
        sweeper: ConnectionSweeper,
    ) -> None:
        super().__init__(runner, slot, create_delivery)
        self._sweeper = sweeper

    def _process_delivery(self, delivery: TaskDelivery) -> None:
        super()._process_delivery(delivery)
        self._sweeper.on_job_end()
