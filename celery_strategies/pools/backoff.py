"""The exception with which a task closes its limit on all workers, for example after an HTTP 429."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import cache
from typing import TypeAlias, cast

from celery.exceptions import Retry

from celery_strategies.pools.running import get_current_slot

#: In seconds. A job that asks for a longer delay fails.
MAX_DELAY = 86_400
#: In seconds. Keeps a job from calling an API in a tight loop.
MIN_DELAY = 0.1

Delay: TypeAlias = float | str | timedelta | datetime


class Backoff(Exception):  # noqa: N818  # Named like Celery's Retry, Ignore and Reject.
    """Raise this in a task to close the job's limit on all workers, and to run the job again first afterwards.

    The job spends none of its retries. If it has limits with a `key`, those are closed, for its key only. Otherwise all
    of its limits are, and without any, the whole task is.

    The exception fails the job like any other if the job has been backing off for longer than its task's
    `max_backoff` (3,600 seconds by default), if the delay exceeds a day, or outside a `-P strategies` worker.

    Args:
        delay: Seconds, a `timedelta`, an aware `datetime`, or the value of an HTTP `Retry-After` header. At least 0.1 s
            are used.
        limit: The `name` of the one limit to close.

    Raises:
        ValueError: The delay is invalid.

    Example:
        ```python
        if response.status_code == 429:
            raise Backoff(response.headers.get("Retry-After", 60))
        ```
    """

    def __new__(cls, delay: Delay, limit: str | None = None) -> Backoff:  # noqa: PYI034
        """Return a subclass of Celery's ``Retry`` if a slot will put the job back.

        Celery acks a job that raises ``Retry``, and ``autoretry_for`` lets it pass. Elsewhere that would lose the job.
        """
        slot = get_current_slot()
        is_handled = slot is not None and slot.may_back_off() and _parse_delay(delay) <= MAX_DELAY
        base: type = cls
        return super().__new__(_add_retry_base(base) if is_handled else cls)

    def __init__(self, delay: Delay, limit: str | None = None) -> None:
        #: In seconds.
        self.delay = _parse_delay(delay)
        self.limit = limit
        if isinstance(self, Retry):
            Retry.__init__(self, str(self))
        self.args = self.delay, limit

    def __str__(self) -> str:
        return f"back off for {self.delay:g} s"


@cache
def _add_retry_base(cls: type) -> type[Backoff]:
    """Return a subclass of ``Backoff``, or of an app's own subclass, that is also a ``Retry``."""
    if issubclass(cls, Retry):
        return cast("type[Backoff]", cls)
    return type(cls.__name__, (cls, Retry), {"__module__": cls.__module__})


def _parse_delay(delay: object) -> float:
    """Convert a delay to seconds from now. A time in the past gives ``MIN_DELAY``."""
    value = delay
    if isinstance(value, str):
        with suppress(ValueError):
            value = float(value)
    if isinstance(value, str):
        with suppress(ValueError):
            value = parsedate_to_datetime(value)
    if isinstance(value, datetime) and value.tzinfo is not None:
        value = max(0, value.timestamp() - time.time())
    elif isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value < math.inf:
        raise ValueError(
            f"Backoff: delay = {delay!r}: must be a number of seconds of at least 0, or an HTTP date"
        )
    return max(MIN_DELAY, value)
