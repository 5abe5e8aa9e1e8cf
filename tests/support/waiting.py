"""Polling with a timeout, which tests use instead of fixed sleeps."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")

#: In seconds.
MAX_INTERVAL = 0.5
#: Set for the jobs of an in-process worker: a function that returns when the test lets the job continue.
suspend_job: ContextVar[Callable[[], object] | None] = ContextVar("suspend_job", default=None)


def wait_until(
    condition: Callable[[], T], description: str = "", timeout: float = 20, interval: float = 0.01
) -> T:
    """Poll *condition* and return its first truthy result.

    Polls are at least *interval* seconds apart. An expensive condition is polled less often, so that it
    does not starve the processes that it waits for.

    Raises:
        AssertionError: *timeout* seconds passed. The message includes *description*.
    """
    deadline = time.monotonic() + timeout
    while True:
        cpu_before = time.thread_time()
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, (
            f"timed out after {timeout} s: {description or condition}"
        )
        time.sleep(max(interval, min(20 * (time.thread_time() - cpu_before), MAX_INTERVAL)))


def sleep(seconds: float) -> None:
    """Sleep in a task. On an in-process worker, any time above zero lasts until the test ends it."""
    if seconds and (suspend := suspend_job.get()):
        suspend()
    else:
        time.sleep(seconds)
