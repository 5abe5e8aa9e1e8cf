"""Slots as eventlet greenlets. The worker must start with ``-P eventlet``, so that Celery patches the process."""

from __future__ import annotations

import eventlet
from celery import signals
from celery.concurrency.eventlet import Timer
from greenlet import GreenletExit

from celery_strategies.worker.execution.delivery import Trace
from celery_strategies.worker.execution.states import TraceResult
from celery_strategies.worker.pools.threads import CancellableDelivery, GreenPool, trace_in_greenlet


class EventletDelivery(CancellableDelivery):
    """A job in an eventlet greenlet of its own."""

    greenlet: eventlet.greenthread.GreenThread | None = None

    def execute(self, trace: Trace) -> TraceResult | None:
        """Run the tracer in a new greenlet. Return None if the job was cancelled.

        Sends ``eventlet_pool_apply`` first. Enforces no time limit.
        """
        signals.eventlet_pool_apply.send(sender=self, target=trace, args=(), kwargs={})
        if self.cancelled_by:
            return None
        self.greenlet = eventlet.spawn(trace_in_greenlet, trace)
        try:
            return self.greenlet.wait()
        except GreenletExit:
            return None
        finally:
            self.greenlet = None

    def cancel(self) -> None:
        """Kill the job's greenlet without waiting for it."""
        if self.greenlet is not None:
            eventlet.spawn_n(self.greenlet.kill)


class EventletPool(GreenPool):
    """The pool for ``strategies_pool = "eventlet"``."""

    delivery_class = EventletDelivery
    Timer = Timer
    spawn_n = staticmethod(eventlet.spawn_n)

    def on_start(self) -> None:
        """Start the slots, and send the signal of Celery's eventlet pool."""
        super().on_start()
        signals.eventlet_pool_started.send(sender=self)

    def on_stop(self) -> None:
        """Wait for the running jobs, between the signals of Celery's eventlet pool."""
        signals.eventlet_pool_preshutdown.send(sender=self)
        super().on_stop()
        signals.eventlet_pool_postshutdown.send(sender=self)
