"""The slot loop: fetch a message, which acks the previous one, and handle it. Every pool runs this loop."""

from __future__ import annotations

import logging
import math
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TypeVar

from celery_strategies.broker.connection import REDIS_ERRORS, ConnectionLost
from celery_strategies.broker.models import DeliveryTag, Failure, RequeueReason, Reservation
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.store import Store
from celery_strategies.consumer.context import SlotContext
from celery_strategies.ipc.control_log import ControlCommand
from celery_strategies.ipc.table import Phase

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: Seconds after which an idle slot fetches without being woken, in case a wakeup was lost.
MAX_IDLE_WAIT = 10
#: Seconds between two attempts while Redis is unreachable or refuses the fetch.
RETRY_DELAY = 0.1
#: Seconds for which a stopping worker retries its last acks. After that, other workers recover the jobs.
FINAL_ACK_TIMEOUT = 5


class Slot(ABC):
    """One unit of concurrency. A slot holds at most one message, and Redis records which.

    Args:
        context: The state shared by the worker's slots.
        index: The slot's row in the slot table.
        stores: The connections of this process.
    """

    #: The result of the last successful fetch.
    reservation: Reservation

    def __init__(self, context: SlotContext, index: int, stores: StorePool) -> None:
        self.context = context
        self.index = index
        self.stores = stores
        self.table = context.table
        self.state = context.table.slots[index]
        self.is_child_process = os.getpid() != context.info.pid
        #: The delivery that the next fetch acks.
        self.pending_ack: DeliveryTag | None = None
        self._last_ack: DeliveryTag | None = None
        self._running = True
        self._woken = False

    @abstractmethod
    def handle(self, reservation: Reservation) -> None:
        """Process a message, then either call :meth:`ack` or end the reservation in Redis."""

    def apply(self, command: ControlCommand) -> None:  # noqa: B027  # Overriding is optional.
        """Apply a command from the main process, on behalf of all slots of this process."""

    def report_failure(self, failure: Failure) -> bool:
        """Tell a dead letter's callers, if this kind of job has any. Return True to delete the letter."""
        return False

    def call_with_retry(self, operation: Callable[[Store], T]) -> T:
        """Repeat an operation until Redis has confirmed it.

        A refused call is repeated too. A child whose main process has died raises ConnectionLost at the first error.

        Raises:
            ConnectionLost: The worker is stopping. For a job that has started, only after ``FINAL_ACK_TIMEOUT``.
        """
        deadline = math.inf
        while True:
            try:
                with self.stores.acquire() as store:
                    return operation(store)
            except REDIS_ERRORS as error:
                if self.table.worker.stopping and deadline == math.inf:
                    has_started = self.table.phases[self.index] >= Phase.RUNNING
                    deadline = time.monotonic() + (FINAL_ACK_TIMEOUT if has_started else 0)
                if time.monotonic() >= deadline or self._is_orphan():
                    raise ConnectionLost(str(error)) from error
                self.on_redis_error(error)
                self.sleep(RETRY_DELAY)

    def _is_orphan(self) -> bool:
        """Return whether this is a child process whose main process has died."""
        return self.is_child_process and os.getppid() != self.context.info.pid

    def ack(self) -> None:
        """Mark the current message to be acked by the next fetch."""
        self.pending_ack = self.reservation.tag

    def is_alive(self) -> bool:
        """Return whether the slot may still fetch."""
        return self._running

    def run(self) -> None:
        """Fetch and handle messages until asked to stop. The pool acks the last message."""
        try:
            while self._running:
                try:
                    if not self.run_once():
                        self.wait_for_work()
                except REDIS_ERRORS as error:
                    self.on_redis_error(error)
                    self.sleep(RETRY_DELAY)
        finally:
            self._running = False
            # Wake the next idle slot so that it also sees the shutdown flag.
            self.context.slot_wakeup.notify()

    def run_once(self) -> bool:
        """Fetch and handle one message. Return False if there was nothing to do, or if the slot must stop.

        First applies new control commands, and reports one dead letter if any is waiting, which also gives True.
        """
        self.context.control_log.replay(self.apply)
        if self.state.should_stop or self.table.worker.stopping or self._is_orphan():
            self.on_idle()
            self._running = False
            return False

        if self.table.worker.starting:
            self.table.phases[self.index] = Phase.IDLE
            return False

        has_reported = self.table.worker.has_unreported_failures and self._report_next_failure()
        previous_ack = self._last_ack
        reservation = self._fetch()
        if reservation is None:
            if self.table.phases[self.index] == Phase.FINISHED:
                # If a woken slot has found nothing, this slot may have taken the job, rather than another worker.
                self.table.worker.has_run_job = True
            self.table.phases[self.index] = Phase.IDLE
            return has_reported
        # In this order: if the process dies between the two lines, the job counts as not started.
        self.table.phases[self.index] = Phase.FETCHED
        self.state.job = reservation.tag.fetched_at_us
        self.state.label = self.state.outcome = b""
        self.reservation = reservation
        self._wake_next_slot()
        if reservation.message is None or reservation.tag == previous_ack:
            # Redis has lost the ack in a failover, or a stock worker has restored the message.
            self.pending_ack = reservation.tag
        else:
            # A command that preceded the message, such as a revoke, must apply to it.
            self.context.control_log.replay(self.apply)
            self._handle_unless_cancelled(reservation)
        self.table.phases[self.index] = Phase.FINISHED
        return True

    def _handle_unless_cancelled(self, reservation: Reservation) -> None:
        """Handle a message, or requeue it if the worker has stopped consuming its queue during the fetch."""
        if reservation.queue in self.context.control_log.options:
            self.handle(reservation)
        else:
            self.call_with_retry(
                lambda store: store.requeue(reservation.tag, RequeueReason.NOT_STARTED)
            )

    def _report_next_failure(self) -> bool:
        """Claim and report one dead letter of the worker's queues, and return whether there was one.

        Sets ``has_unreported_failures`` to the result. If reporting raises, that is logged and the claim expires.
        """
        self.table.worker.has_unreported_failures = False
        queues, claim_ms = (
            self.context.control_log.options,
            int(self.context.settings.stale_after * 1000),
        )
        with self.stores.acquire() as store:
            failure = store.claim_failure(queues, claim_ms)
        if failure is None:
            return False
        self.table.worker.has_unreported_failures = True
        try:
            delete = self.report_failure(failure)
        except Exception:  # The claim expires, and a slot tries again.
            logger.exception(
                "Cannot report the failure of dead letter %s of queue %s",
                failure.entry_id,
                failure.queue,
            )
        else:
            self.call_with_retry(lambda store: store.confirm_failure(failure, delete=delete))
        return True

    def _fetch(self) -> Reservation | None:
        """Send the pending ack, and return the slot's next reservation, if any."""
        context = self.context
        self.state.sequence += 1
        with self.stores.acquire() as store:
            reservation = store.fetch(
                context.worker_id,
                self.index,
                context.control_log.queues,
                context.settings.strategy,
                ack=self.pending_ack,
                sequence=self.state.sequence,
                outcome=self.state.outcome,
            )
        if self.pending_ack:
            self._last_ack, self.pending_ack = self.pending_ack, None
        return reservation

    def _wake_next_slot(self) -> None:
        """After finding a job, wake another idle slot, since the sidecar wakes only one however many jobs arrive.

        Does so only if this slot was woken or the sidecar is not tracking. A woken slot also sets ``has_run_job``.
        """
        if self._woken:
            self.table.worker.has_run_job = True
        if (self._woken or not self.table.worker.tracking) and self.table.has_idle_slot():
            self.context.slot_wakeup.notify()
        self._woken = False

    def on_idle(self) -> None:
        """Wake the sidecar to track the queues, unless it is tracking. Called before the slot sleeps or stops."""
        if not self.table.worker.tracking:
            self.context.sidecar_wakeup.notify()

    def wait_for_work(self, timeout: float = MAX_IDLE_WAIT) -> None:
        """Sleep until a job may be available, for up to *timeout* seconds."""
        if self._running:
            self.on_idle()
            self._woken = self.context.slot_wakeup.wait(timeout)

    def consume_wakeup(self) -> None:
        """Consume one notification. For event loops that poll the wakeup pipe instead of :meth:`wait_for_work`."""
        self._woken = self.context.slot_wakeup.drain()

    def sleep(self, seconds: float) -> None:
        """Suspend this slot without blocking other slots."""
        time.sleep(seconds)

    def on_redis_error(self, error: Exception) -> None:
        """Tell the sidecar about a failed call, and log the reason, at most once a minute for each worker."""
        if not self.table.worker.has_failed_call:
            self.table.worker.has_failed_call = True
            self.context.sidecar_wakeup.notify()
        self.context.log_redis_error(error, self.stores.acquire)
