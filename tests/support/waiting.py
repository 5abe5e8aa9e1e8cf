"""Polling with a timeout, which tests use instead of fixed sleeps."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def wait_until(
    condition: Callable[[], T], description: str = "", timeout: float = 20, interval: float = 0.01
) -> T:
    """Poll *condition* every *interval* seconds and return its first truthy result.

    Raises:
        AssertionError: *timeout* seconds passed. The message includes *description*.
    """
    deadline = time.monotonic() + timeout
    while True:
        value = condition()
        if value:
            return value
        assert time.monotonic() < deadline, (
            f"timed out after {timeout} s: {description or condition}"
        )
        time.sleep(interval)
