"""Slots as gevent greenlets. The worker must start with ``-P gevent``, so that Celery monkey-patches the process."""

from __future__ import annotations

from functools import partial

import gevent
from celery.concurrency.gevent import Timer
from celery.exceptions import TimeLimitExceeded

from celery_strategies.execution.failures import capture_exception
from celery_strategies.execution.tasks import Trace, TraceResult
from celery_strategies.pools.threads import CancellableSlot, GreenPool, trace_in_greenlet


class GeventSlot(CancellableSlot):
    """A slot that runs each job in a gevent greenlet."""

    def execute(self, trace: Trace) -> TraceResult | None:
        """Run the tracer in a new greenlet. Return None if the job was cancelled or reached its hard time limit."""
        self.greenlet = gevent.spawn(trace_in_greenlet, partial(self._trace_within_limit, trace))
        result = self.greenlet.get()
        if result is None:
            self.request.on_timeout(False, self.time_limits.hard)
            self.record_failure(capture_exception(TimeLimitExceeded(self.time_limits.hard)))
        return None if isinstance(result, gevent.GreenletExit) else result

    def _trace_within_limit(self, trace: Trace) -> TraceResult | None:
        """Call the tracer, and return None at the hard time limit. As in Celery, the task may catch the ``Timeout``."""
        with gevent.Timeout(self.time_limits.hard or None, exception=False):
            return trace()
        return None

    def cancel_job(self) -> None:
        """Kill the job's greenlet without waiting for it."""
        self.greenlet.kill(block=False)


class GeventPool(GreenPool):
    """The pool for ``strategies_pool = "gevent"``."""

    slot_class = GeventSlot
    Timer = Timer
    spawn_n = staticmethod(gevent.spawn_raw)
