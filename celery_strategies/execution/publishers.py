"""Decide which callers in a worker wait for a stalled Redis. ``broker/stalls.py`` does the waiting.

The application's messages wait, as they do in stock Celery. Those of Celery's own loop time out, because that loop also
enforces the time limits and replaces dead processes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

from celery.app.control import Control
from celery.events.dispatcher import EventDispatcher
from celery.worker.consumer import Mingle
from kombu import Connection, Producer
from kombu.pidbox import Node

from celery_strategies.execution.current import get_current_delivery, running_deliveries

#: Whether the calls to Redis inside each method wait. If one of these methods calls another, the outer one decides.
METHODS: tuple[tuple[type, str, bool], ...] = (
    (Producer, "publish", True),
    # These connect and declare before they publish.
    (Connection, "SimpleQueue", True),
    (Control, "broadcast", True),
    (EventDispatcher, "_publish", False),
    (Mingle, "send_hello", False),
    (Node, "reply", False),
)

_should_wait: ContextVar[bool | None] = ContextVar("should_wait", default=None)


def is_publishing() -> bool:
    """Return whether the caller may be publishing for the application. A job's own code can do so in any way."""
    if _should_wait.get() or get_current_delivery() is not None:
        return True
    # A thread that a job has started does not know the job. Celery's own loop, and its greenlets, use the main thread.
    return (
        bool(running_deliveries) and threading.get_native_id() != threading.main_thread().native_id
    )


def mark_publisher(function: Callable[..., Any], *, should_wait: bool) -> Callable[..., Any]:
    """Return a wrapper of a function, inside which :func:`is_publishing` goes by *should_wait*."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if _should_wait.get() is not None:
            return function(*args, **kwargs)
        token = _should_wait.set(should_wait)
        try:
            return function(*args, **kwargs)
        finally:
            _should_wait.reset(token)

    return call


@cache
def mark_publishing_methods() -> None:
    """Wrap :data:`METHODS`, once for the process. That affects only connections with this package's timeout."""
    for owner, name, should_wait in METHODS:
        setattr(owner, name, mark_publisher(getattr(owner, name), should_wait=should_wait))
