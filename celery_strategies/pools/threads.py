"""Slots in the worker's main process: threads, and the base classes for greenlets."""

from __future__ import annotations

import signal
import threading
import time
from abc import abstractmethod
from collections.abc import Callable
from functools import partial
from typing import TypeVar, cast

from billiard.exceptions import WorkerLostError
from celery.worker import state
from celery.worker.request import Request
from kombu.transport.virtual.base import Message

from celery_strategies.broker.models import FailureCause, RequeueReason
from celery_strategies.broker.pool import StorePool
from celery_strategies.execution import upstream
from celery_strategies.execution.tasks import TaskSlot
from celery_strategies.ipc.table import Phase
from celery_strategies.pools.base import SlotPool

T = TypeVar("T")

#: Seconds that Celery has to store the outcome of a terminated job.
TERMINATION_TIMEOUT = 30


class ThreadPool(SlotPool[TaskSlot]):
    """The pool for ``strategies_pool = "threads"``."""

    signal_safe = False
    slot_class = TaskSlot

    def create_store_pool(self) -> StorePool:
        """Return a connection pool with one connection for each slot, up to the pool's cap."""
        return StorePool(self.context.broker, self.limit)

    def start_slot(self, index: int) -> TaskSlot:
        """Run the slot with this index in a new daemon thread."""
        slot = self.slot_class(self.runner, index)
        threading.Thread(target=slot.run, name=f"Slot-{index + 1}", daemon=True).start()
        return slot


class CancellableSlot(TaskSlot):
    """A slot whose job can be cancelled while the slot keeps running."""

    #: Whether a cold shutdown has cancelled the job.
    interrupted = False
    #: The current job, if a revoke has terminated it.
    terminated_request: Request | None = None

    def receive(self, message: Message) -> None:
        """Run a job. If a shutdown interrupts it, requeue it, which makes an acked job a dead letter."""
        self.terminated_request = None
        super().receive(message)
        if self.interrupted and not self.released:
            self.requeue(RequeueReason.INTERRUPTED)
        self._ack_if_terminated()

    def _ack_if_terminated(self) -> None:
        """Ack a terminated job once Celery's consumer has stored the outcome, which a crash would otherwise lose.

        Waits for up to ``TERMINATION_TIMEOUT``, and then makes the job a dead letter instead.
        """
        if (request := self.terminated_request) is None:
            return
        deadline = time.monotonic() + TERMINATION_TIMEOUT
        while not (self.released or upstream.is_termination_recorded(request)):
            if time.monotonic() > deadline:
                self.dead_letter("cannot record the outcome: terminated", FailureCause.ERROR)
                return
            self.sleep(0.01)
        request.acknowledge()

    @property
    def pid(self) -> int:
        """A number that identifies the current job, so that terminating an earlier job cannot hit this one."""
        return id(self.request)

    @abstractmethod
    def cancel_job(self) -> None:
        """Interrupt the running job."""


class CancellablePool(ThreadPool):
    """A pool of :class:`CancellableSlot`, which supports ``revoke(terminate=True)``."""

    task_join_will_block = False

    def terminate_job(self, pid: int, signum: int | None = None) -> None:
        """Cancel the job with this ``pid``, if it is still running.

        *signum* is ignored. Sets the slot's ``interrupted`` if the worker is stopping and the job is not revoked, else
        its ``terminated_request``.
        """
        for index, slot in cast("dict[int, CancellableSlot]", self.slots.copy()).items():
            if self.table.phases[index] == Phase.RUNNING and slot.pid == pid:
                slot.interrupted = (
                    self.table.worker.stopping and slot.request.id not in state.revoked
                )
                if not slot.interrupted:
                    slot.terminated_request = slot.request
                slot.cancel_job()


def trace_in_greenlet(trace: Callable[[], T]) -> T:
    """Call the tracer, turning SystemExit and the like, which would end the worker, into WorkerLostError."""
    from greenlet import GreenletExit  # Only green pools have this package.

    try:
        return trace()
    except (Exception, GreenletExit):
        raise
    except BaseException as error:
        raise WorkerLostError(repr(error)) from None


class GreenPool(CancellablePool):
    """A pool whose threads are greenlets, because Celery has monkey-patched the process."""

    is_green = True
    #: Starts a greenlet.
    spawn_n: Callable[..., object]

    def on_start(self) -> None:
        """Start the slots, and run Celery's shutdown signal handlers in greenlets, since the hub must not block."""
        super().on_start()
        for signum in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
            signal.signal(signum, partial(self.spawn_n, signal.getsignal(signum)))
