"""Slots inside the worker's main process: threads, and what the two kinds of greenlets share."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from billiard.exceptions import WorkerLostError

from celery_strategies.broker.connect import Stores
from celery_strategies.ipc.table import RUNNING
from celery_strategies.pools.base import SlotPool
from celery_strategies.pools.tasks import TaskSlot


class ThreadPool(SlotPool):
    """``strategies_pool = "threads"``."""

    signal_safe = False
    slot_class = TaskSlot

    def open_stores(self) -> Stores:
        return Stores(self.shared.connection, self.limit)

    def start_slot(self, number: int) -> TaskSlot:
        slot = self.slot_class(self.runner, number)
        threading.Thread(target=slot.run, name=f"Slot-{number + 1}", daemon=True).start()
        return slot


class EndableSlot(TaskSlot):
    """A slot whose task can end without it."""

    def pid(self) -> int:
        return id(self)

    def terminate(self) -> None:
        """End the task that runs."""
        raise NotImplementedError


class EndablePool(ThreadPool):
    """Slots whose tasks can be ended one by one."""

    task_join_will_block = False

    def terminate_job(self, pid: int, signum: Any = None) -> None:
        """End the task of the slot whose :meth:`EndableSlot.pid` this is."""
        for number, slot in self.slots.items():
            if slot.pid() == pid and self.shared.table.phase[number] == RUNNING:
                if not self.is_closing:
                    # Before it can return the message, while Celery still tells others of the revoke.
                    slot.request.acknowledge()
                slot.terminate()


def call_in_greenlet(target: Callable[..., Any], *args: Any) -> Any:
    """Call Celery's tracer. SystemExit would end the whole process here; Celery's own green pools do the same."""
    try:
        return target(*args)
    except SystemExit as error:
        raise WorkerLostError(repr(error)) from None


class GreenPool(EndablePool):
    """Threads are greenlets, since Celery has patched the process."""

    is_green = True
    #: Start a greenlet.
    spawn_n: Callable[..., Any]

    def on_start(self) -> None:
        super().on_start()
        for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
            # The hub may get the signal, and must not wait. Celery's handlers do, for what they end.
            handler = signal.getsignal(number)
            signal.signal(number, partial(self.spawn_n, handler))
