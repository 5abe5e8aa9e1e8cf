"""The error policy of producers.

An invalid setting or header, or an exception in a user's resolver, must not prevent a job from
being published. The error is logged and the job is published without the affected value, unless
``strategies_strict`` is enabled. Groups are the exception: a job without its group would run out
of order, so the app's own call raises (see ``sender.py``).
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import NoReturn
from weakref import WeakKeyDictionary

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from celery_strategies.errors import FairShareError
from celery_strategies.settings import Settings, read_settings

#: Minimum seconds between similar log records, since the same error can affect every job.
LOG_INTERVAL = 60


class ThrottleFilter(logging.Filter):
    """Allow one record per ``LOG_INTERVAL`` for each format string and first argument."""

    def __init__(self) -> None:
        super().__init__()
        self.last_logged: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return False if a similar record was logged within the interval."""
        first_argument = record.args[0] if isinstance(record.args, tuple) and record.args else None
        key = f"{record.msg} {first_argument}"
        now = time.monotonic()
        if now - self.last_logged.get(key, -LOG_INTERVAL) < LOG_INTERVAL:
            return False
        self.last_logged[key] = now
        return True


throttle = ThrottleFilter()
logger = logging.getLogger(__name__)
logger.addFilter(throttle)

#: The tasks for which :func:`log_unknown_argument` has logged its warning.
_logged_tasks: WeakKeyDictionary[Celery, set[str]] = WeakKeyDictionary()


def log_unless_strict(settings: Settings, omitted: str, error: Exception) -> None:
    """Log the error of a publish that can go on without a value, such as "tenant". If strict, raise it."""
    # A time limit belongs to the task that is publishing, which must see it.
    if settings.strict or isinstance(error, SoftTimeLimitExceeded):
        raise error
    logger.error("Publishing a job without its %s: %s", omitted, error)


def log_unknown_argument(app: Celery, task: str, name: str, reason: str) -> None:
    """Warn, once for each task, that a resolver cannot find an argument. If strict, raise FairShareError."""
    logged = _logged_tasks.setdefault(app, set())
    if task in logged:
        return
    message = f"cannot tell which argument of task {task} is {name}, because {reason}"
    if read_settings(app.conf)[0].strict:
        raise FairShareError(message) from None
    logged.add(task)
    logger.warning("Jobs may lack their tenant or group: %s", message)


def load_producer_settings(conf: Mapping[str, object]) -> Settings:
    """Load the settings. An invalid one is logged and ignored, or with ``strategies_strict`` raised."""
    settings, errors = read_settings(conf)
    for error in errors:
        if settings.strict:
            raise error
        logger.error("Ignoring an invalid setting while publishing: %s", error)
        # As when this process cannot import the function. Jobs must not go out as if they had no group.
        if settings.group_mode and re.match(r"(?i)\w*strategies_group_key\b", str(error)):
            settings = replace(settings, group_key=partial(_raise_invalid_key, str(error)))
    return settings


def _raise_invalid_key(message: str, _job: object) -> NoReturn:
    raise FairShareError(message)
