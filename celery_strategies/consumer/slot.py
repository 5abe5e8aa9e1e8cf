"""The loop of a slot: fetch a message, which acknowledges the last one, and run it.

Knows nothing of Celery. All kinds of slots have this loop; they differ in how they start and end.
"""

from __future__ import annotations

import logging
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from redis.exceptions import ResponseError

from celery_strategies.broker.connection import LostError
from celery_strategies.broker.store import Reservation, Where
from celery_strategies.ipc.table import ENDED, FETCHED, IDLE

if TYPE_CHECKING:
    from celery_strategies.broker.connect import Stores
    from celery_strategies.consumer.context import Shared

logger = logging.getLogger(__name__)

#: No slot sleeps longer than this without a fetch, in seconds. That heals whatever was missed.
LONGEST_SLEEP = 10
#: Seconds between two tries while Redis does not answer, or waits for the worker's pulse.
RETRY = 0.1


class Slot:
    """One unit of concurrency. It holds at most one message, and Redis knows which.

    A subclass says in :meth:`handle` how to run a message.
    """

    #: What it has fetched last.
    reservation: Reservation

    def __init__(self, shared: Shared, number: int, stores: Stores) -> None:
        self.shared, self.table, self.number, self.stores = shared, shared.table, number, stores
        self._open = True
        #: The message that the next fetch acknowledges, by its tag, and the last one that a fetch has acknowledged.
        self.done = self._acknowledged = ""
        self._woken = False
        self._is_child = os.getpid() != shared.main_pid

    def handle(self, reservation: Reservation) -> None:
        """Run a message, then :meth:`acknowledge` or :meth:`move` it."""
        raise NotImplementedError

    def obey(self, order: dict[str, object]) -> None:
        """Do what the main process has told all slots, once for all of this process."""

    # The loop

    def run(self) -> None:
        """Fetch and run messages until told to leave. The pool acknowledges the last one."""
        try:
            while self._open:
                try:
                    if not self.step():
                        self.wait()
                except (LostError, ResponseError) as error:
                    # The same call again, soon: the reservation tells what had arrived.
                    self.tell(error)
                    self.sleep(RETRY)
        finally:
            self._open = False
            # Whoever has to leave, too, may have slept on.
            self.shared.idle.ring()

    def tell(self, error: Exception) -> None:
        """Log what Redis refuses. Celery logs it if Redis is gone."""
        if isinstance(error, ResponseError) and self.table.may_tell():
            queues = self.shared.orders.queues
            with suppress(LostError, ResponseError):
                why = self.stores.use(lambda store: store.why(error, queues))
                logger.warning("Cannot fetch jobs: %s", why)

    def is_alive(self) -> bool:
        """Whether it may still fetch."""
        return self._open

    def step(self) -> bool:
        """Fetch a message and run it; return False if there was none, or if this slot is to leave."""
        table, number = self.table, self.number
        self.shared.orders.follow(self.obey)
        if table.leave[number] or (self._is_child and os.getppid() != self.shared.main_pid):
            self.rest()
            self._open = False
            return False

        table.calls[number] += 1
        reservation = self.stores.use(
            lambda store: store.fetch(
                self.shared.worker,
                number,
                self.done,
                self.shared.settings.strategy,
                self.shared.orders.queues,
                table.calls[number],
                self.shared.early,
            )
        )
        before = self._acknowledged
        if self.done:
            self._acknowledged, self.done = self.done, ""
        if reservation is None:
            table.phase[number] = IDLE
            return False
        # In this order: if the process dies in between, the job has not begun either.
        table.phase[number] = FETCHED
        table.job[number] = reservation.number
        if self._woken:
            table.found[0] = 1
        if (self._woken or not table.watched[0]) and table.is_idle():
            # There may be more, and nobody else who would say so: whoever finds something wakes the next one.
            self.shared.idle.ring()
        self._woken = False
        self.reservation = reservation
        if reservation.message is None or reservation.tag == before:
            # Somebody else has taken it back, or a Redis that has lost its last writes still thinks that it is held.
            self.done = reservation.tag
        else:
            # Again: what was said before the message was sent, such as a revoke, holds for it.
            self.shared.orders.follow(self.obey)
            self.handle(reservation)
        if self.done:
            table.phase[number] = ENDED
        return True

    def rest(self) -> None:
        """Prepare to sleep, or to end: have the pulse watch for something to do."""
        if not self.table.watched[0]:
            self.shared.pulse_bell.ring()

    def wait(self, seconds: float = LONGEST_SLEEP) -> None:
        """Sleep until there may be something to do, or for so long."""
        if self._open:
            self.rest()
            self._woken = self.shared.idle.wait(seconds)

    def hear(self) -> None:
        """Take the ring that has ended the sleep of whoever calls :meth:`step`."""
        self._woken = self.shared.idle.hear()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    # The message

    def acknowledge(self) -> None:
        """Have the next fetch acknowledge the message."""
        self.done = self.reservation.tag

    def move(self, where: Where, detail: object = "") -> None:
        """Put the message somewhere else, as :meth:`Store.move` does. If that is lost, fetch it again."""
        tag = self.reservation.tag
        self.stores.use(
            lambda store: store.move(self.shared.worker, self.number, tag, where, detail)
        )
