"""Slots as greenlets of gevent. The worker starts with ``-P gevent``, so that Celery patches the process first."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import gevent
from celery.concurrency.gevent import Timer

from celery_strategies.pools.tasks import NEVER
from celery_strategies.pools.threads import EndableSlot, GreenPool, call_in_greenlet


class GeventSlot(EndableSlot):
    """A slot whose tasks are greenlets of gevent."""

    def call(self, request: Any, target: Callable[..., Any], args: Any) -> Any:
        seconds = self.time_limit()
        self.greenlet = gevent.spawn(call_in_greenlet, target, *args)
        try:
            result = self.greenlet.get(timeout=seconds if seconds < NEVER else None)
        except gevent.Timeout:
            self.greenlet.kill()
            return request.on_timeout(False, seconds)
        # Whoever ended it has told the request.
        return None if isinstance(result, gevent.GreenletExit) else result

    def terminate(self) -> None:
        self.greenlet.kill(block=False)


class GeventPool(GreenPool):
    """``strategies_pool = "gevent"``."""

    slot_class = GeventSlot
    Timer = Timer
    spawn_n = staticmethod(gevent.spawn_raw)
