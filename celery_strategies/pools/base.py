"""What all kinds of slots have in common as Celery's worker sees them: its pool."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from functools import cached_property
from typing import Any

from celery import Celery, signals
from celery.concurrency.base import BasePool
from celery.utils.log import get_logger
from kombu.asynchronous import get_event_loop
from redis.exceptions import ResponseError

from celery_strategies.broker.connect import Stores
from celery_strategies.broker.connection import LostError
from celery_strategies.broker.store import Where
from celery_strategies.consumer.context import Shared
from celery_strategies.ipc.table import ABSENT, NEW
from celery_strategies.pools import coroutines
from celery_strategies.pools.tasks import TaskRunner
from celery_strategies.settings import Settings

logger = get_logger(__name__)

#: A worker can grow to so many slots, or to twice its first number.
ROOM = 256
#: For how many seconds a worker that ends tries to tell Redis of its last jobs. Then others have to find out.
LAST_TRIES = 5


class SlotPool(BasePool):
    """Start slots, watch them, and end them. Nobody gives them tasks: they fetch."""

    app: Celery
    settings: Settings
    #: Sends events of the main process.
    eventer: Any = None

    def on_start(self) -> None:
        self.hostname: str = self.options["initargs"][1]
        self.time_limits = self.options["soft_timeout"], self.options["timeout"]
        self.slots: dict[int, Any] = {}
        self.is_closing = False
        self.tending = threading.Lock()
        self.shared = Shared(
            self.app.connection_for_read(),
            self.settings,
            slots=max(ROOM, 2 * self.limit),
            tasks=self.app.tasks,
            # If all tasks are acknowledged as they start, a fetch does it, and saves a call.
            early=not any(task.acks_late for task in self.app.tasks.values()),
            about={"name": self.hostname, "pool": self.settings.pool},
        )
        signals.worker_shutting_down.connect(self.on_close)
        self.fill()

    @cached_property
    def runner(self) -> TaskRunner:
        """What runs the tasks of all slots of this process."""
        stores = self.open_stores()
        return TaskRunner(self.app, self.hostname, self.shared, stores, self.time_limits)

    def open_stores(self) -> Stores:
        """Open the connections of all slots of this process."""
        return Stores(self.shared.connection, 1)

    # Slots, by their numbers

    def start_slot(self, number: int) -> Any:
        """Start a slot and return it, or its process. Both have a method ``is_alive``."""
        raise NotImplementedError

    def settle(self, number: int, slot: Any) -> None:
        """See to the last message of a slot that has ended."""
        shared, table = self.shared, self.shared.table
        # A fetch without queues says what it holds. From then on Redis refuses what it may have sent still.
        table.calls[number] += 1
        held = shared.store.fetch(
            shared.worker, number, "", self.settings.strategy, (), table.calls[number]
        )
        if held is not None:
            outcome = table.outcome(number, held.number)
            where = self.fail(number, slot) if outcome == "ran" else outcome
            detail = self.settings.max_deliveries if where == "lost" else ""
            if where is not None:
                shared.store.move(shared.worker, number, held.tag, where, detail)

    def fail(self, number: int, slot: Any) -> Where | None:
        """Say what becomes of a message whose slot has ended while it ran. None: it goes back with all others."""
        return "lost"

    def fill(self) -> None:
        """Start as many slots as there should be."""
        free = (number for number in range(self.shared.table.slots) if number not in self.slots)
        while len(self.slots) < self.limit and not self.is_closing:
            number = next(free)
            self.shared.table.leave[number] = 0
            self.shared.table.phase[number] = NEW
            self.slots[number] = self.start_slot(number)

    def tend(self) -> None:
        """See to slots that have ended, and to the pulse. Called several times a second."""
        with self.tending:  # Greenlets may call this at the same time.
            with suppress(LostError, ResponseError):  # No number is used again before Redis knows.
                for number, slot in list(self.slots.items()):
                    if not slot.is_alive():
                        self.settle(number, slot)
                        del self.slots[number]
                        self.shared.table.phase[number] = ABSENT
            self.fill()
        self.shared.tend()

    def dismiss(self, numbers: list[int]) -> None:
        """Have slots end after their jobs."""
        for number in numbers:
            self.shared.table.leave[number] = 1
        self.shared.wake_all()

    # What Celery asks of a pool

    def grow(self, n: int = 1) -> None:
        if self.limit + n > self.shared.table.slots:
            raise ValueError(f"this worker has room for {self.shared.table.slots} slots")
        self.limit += n
        self.tend()

    def shrink(self, n: int = 1) -> None:
        table = self.shared.table
        staying = [number for number in self.slots if not table.leave[number]]
        n = min(n, len(staying) - 1)
        self.limit -= n
        # Idle ones first.
        self.dismiss(sorted(staying, key=lambda number: (table.phase[number], -number))[:n])

    def restart(self) -> None:
        self.dismiss(list(self.slots))

    def on_close(self, **_: Any) -> None:
        """Fetch nothing more. Called as soon as the worker is told to end, whatever its main thread does."""
        self.is_closing = True
        self.shared.table.stopping[0] = 1
        self.dismiss(list(self.slots))

    def on_stop(self) -> None:
        """Wait until all jobs have ended."""
        self.on_close()
        hub, end = get_event_loop(), math.inf
        while self.slots and time.monotonic() < end:
            self.tend()
            if end == math.inf and not any(slot.is_alive() for slot in self.slots.values()):
                end = time.monotonic() + LAST_TRIES
            if hub is not None:
                hub.fire_timers()  # The worker's heartbeats go on.
            time.sleep(0.02)
        coroutines.life.end()
        self.shared.leave()

    def show(self) -> None:
        """Let Celery's own tables say what runs. In the main process they do by themselves."""

    def wanted(self) -> int:
        """Return how many slots there is work for."""
        shared = self.shared
        waiting = sum(shared.store.depth(queue) for queue in shared.queues)
        return shared.table.busy() + waiting

    @property
    def num_processes(self) -> int:
        return self.limit
