"""Make Celery reconnect when Redis refuses commands for a while, and end its delay as soon as Redis is reachable.

Slots resume at once after an outage, while Celery's consumer waits up to 30 seconds for its next attempt. Until then,
the running jobs could be neither inspected nor revoked.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from kombu import Connection

from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.ipc.table import WorkerState

#: Seconds after a failed attempt from which a heartbeat shows that Redis is back.
MIN_RETRY_INTERVAL = 0.4
#: Redis cannot save to disk, lacks replicas, or runs a long script. redis-py has no classes for these errors.
TEMPORARY_ERRORS = re.compile(r"\b(MISCONF|NOREPLICAS|BUSY) ")


class _RedisIsBackError(Exception):
    """Interrupts Kombu's sleep between two connection attempts."""


@contextmanager
def reconnect_on_temporary_errors() -> Iterator[None]:
    """Raise ConnectionLost for one of the ``TEMPORARY_ERRORS``, which would otherwise end the worker.

    Even an idle worker gets them, in reply to the health check of its connection for remote control.
    """
    try:
        yield
    except ResponseError as error:
        # Not only at the start: redis-py puts the failed command in front of the error of a pipeline.
        if TEMPORARY_ERRORS.search(str(error)):
            raise ConnectionLost(str(error)) from error
        raise


def shorten_reconnect_delay(connection: Connection, worker: WorkerState) -> Connection:
    """Make the next ``ensure_connection`` on *connection* start over, once, when the sidecar has reached Redis."""
    ensure_connection: Callable[..., Connection] = connection.ensure_connection

    def ensure_connection_promptly(
        *args: Any, callback: Callable[[], object] | None = None, **kwargs: Any
    ) -> Connection:
        """Call Kombu's method with a callback, which Kombu runs every second while it waits."""
        del connection.ensure_connection
        started_at = time.monotonic()

        def interrupt_if_reachable() -> None:
            """Run Celery's callback, and end Kombu's wait if the sidecar has reached Redis since the attempt began."""
            if callback is not None:
                callback()
            if worker.heartbeat_at > started_at + MIN_RETRY_INTERVAL:
                raise _RedisIsBackError

        with suppress(_RedisIsBackError):
            return ensure_connection(*args, callback=interrupt_if_reachable, **kwargs)
        return ensure_connection(*args, callback=callback, **kwargs)

    vars(connection)["ensure_connection"] = ensure_connection_promptly
    return connection
