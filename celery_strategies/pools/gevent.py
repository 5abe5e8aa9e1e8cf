"""Slots as gevent greenlets. The worker must start with ``-P gevent``, so that Celery monkey-patches the process."""

from __future__ import annotations

from functools import partial

import gevent
from celery.concurrency.gevent import Timer
from celery.exceptions import TimeLimitExceeded

from celery_strategies.execution.delivery import Trace, TraceResult
from celery_strategies.execution.failures import capture_exception
from celery_strategies.pools.threads import CancellableDelivery, GreenPool, trace_in_greenlet


class GeventDelivery(CancellableDelivery):
    """A job in a gevent greenlet of its own."""

    greenlet: gevent.Greenlet | None = None

    def execute(self, trace: Trace) -> TraceResult | None:
        """Run the tracer in a new greenlet. Return None if the job was cancelled or reached its hard time limit."""
        if self.cancelled_by:
            return None
        self.greenlet = gevent.spawn(trace_in_greenlet, partial(self._trace_within_limit, trace))
        try:
            result = self.greenlet.get()
        finally:
            self.greenlet = None
        if result is None:
            self.request.on_timeout(False, self.time_limits.hard)
            self.record_failure(capture_exception(TimeLimitExceeded(self.time_limits.hard)))
        return None if isinstance(result, gevent.GreenletExit) else result

    def _trace_within_limit(self, trace: Trace) -> TraceResult | None:
        """Call the tracer, and return None at the hard time limit. As in Celery, the task may catch the ``Timeout``."""
        with gevent.Timeout(self.time_limits.hard or None, exception=False):
            return trace()
        return None

    def cancel(self) -> None:
        """Kill the job's greenlet without waiting for it."""
        if self.greenlet is not None:
            self.greenlet.kill(block=False)


class GeventPool(GreenPool):
    """The pool for ``strategies_pool = "gevent"``."""

    delivery_class = GeventDelivery
    Timer = Timer
    spawn_n = staticmethod(gevent.spawn_raw)
