"""Slots as greenlets of eventlet. The worker starts with ``-P eventlet``, so that Celery patches the process first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import eventlet
from celery.concurrency.eventlet import Timer
from greenlet import GreenletExit

from celery_strategies.pools.threads import EndableSlot, GreenPool, call_in_greenlet


class EventletSlot(EndableSlot):
    """A slot whose tasks are greenlets of eventlet."""

    def call(self, request: Any, target: Callable[..., Any], args: Any) -> Any:
        self.greenlet = eventlet.spawn(call_in_greenlet, target, *args)
        try:
            return self.greenlet.wait()
        except GreenletExit:
            return None  # Whoever ended it has told the request.

    def terminate(self) -> None:
        eventlet.spawn_n(self.greenlet.kill)


class EventletPool(GreenPool):
    """``strategies_pool = "eventlet"``."""

    slot_class = EventletSlot
    Timer = Timer
    spawn_n = staticmethod(eventlet.spawn_n)
