"""Slots as eventlet greenlets. The worker must start with ``-P eventlet``, so that Celery patches the process."""

from __future__ import annotations

import eventlet
from celery.concurrency.eventlet import Timer
from greenlet import GreenletExit

from celery_strategies.pools.tasks import Trace, TraceResult
from celery_strategies.pools.threads import CancellableSlot, GreenPool, trace_in_greenlet


class EventletSlot(CancellableSlot):
    """A slot that runs each job in an eventlet greenlet."""

    def execute(self, trace: Trace) -> TraceResult | None:
        """Run the tracer in a new greenlet. Return None if the job was cancelled."""
        self.greenlet = eventlet.spawn(trace_in_greenlet, trace)
        try:
            return self.greenlet.wait()
        except GreenletExit:
            return None

    def cancel_job(self) -> None:
        """Kill the job's greenlet without waiting for it."""
        eventlet.spawn_n(self.greenlet.kill)


class EventletPool(GreenPool):
    """The pool for ``strategies_pool = "eventlet"``."""

    slot_class = EventletSlot
    Timer = Timer
    spawn_n = staticmethod(eventlet.spawn_n)
