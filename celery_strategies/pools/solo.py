"""One slot in the main thread of the worker, between the turns of Celery's event loop."""

from __future__ import annotations

import time
from typing import Any

from celery.worker import state
from redis.exceptions import ResponseError

from celery_strategies.broker.connection import LostError
from celery_strategies.consumer.slot import RETRY
from celery_strategies.pools.base import SlotPool
from celery_strategies.pools.tasks import TaskSlot

#: Seconds for which the slot runs tasks before remote control and heartbeats have their turn.
TURN = 0.05


class SoloPool(SlotPool):
    """``strategies_pool = "solo"``."""

    def on_start(self) -> None:
        self.limit = 1
        super().on_start()
        self.shared.tend_always()

    def start_slot(self, number: int) -> TaskSlot:
        self.slot = TaskSlot(self.runner, number)
        self.shared.idle.ring()
        return self.slot

    def register_with_event_loop(self, hub: Any) -> None:
        self.hub = hub
        hub.add_reader(self.shared.idle.reader, self.work)
        # Celery calls this each time it connects. Its hub has forgotten the timer of a slot that was to try again.
        self.shared.idle.ring()

    def work(self) -> None:
        """Run tasks for a short while."""
        self.slot.hear()
        end = time.monotonic() + TURN
        try:
            while self.slot.step():
                stops = state.should_stop is not None or state.should_terminate is not None
                if time.monotonic() > end or stops:
                    return self.shared.idle.ring()
            self.slot.rest()
        except (LostError, ResponseError) as error:
            self.slot.tell(error)
            self.hub.call_later(RETRY, self.shared.idle.ring)

    def on_stop(self) -> None:
        self.on_close()
        self.slot.step()  # It leaves.
        super().on_stop()

    def grow(self, n: int = 1) -> None:
        raise NotImplementedError("a solo worker has one slot")

    def shrink(self, n: int = 1) -> None:
        raise NotImplementedError("a solo worker has one slot")
