"""Own what happens to mistakes of those who queue jobs.

**A mistake in a setting, in a function of the settings, or in a header never keeps a job from being queued.** It is
logged, and the job is queued without what is wrong. Only where ``strategies_strict`` is set, it is raised.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from celery.exceptions import SoftTimeLimitExceeded

from celery_strategies.settings import Settings, read

#: Shortest time between two lines about the same thing, in seconds: a million jobs can have it.
PAUSE = 60


class Seldom(logging.Filter):
    """Let a line pass if none with the same text and the same first argument has passed for a minute."""

    def __init__(self) -> None:
        super().__init__()
        self.passed: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        first = record.args[0] if isinstance(record.args, tuple) and record.args else None
        about, now = f"{record.msg} {first}", time.monotonic()
        if now - self.passed.get(about, -PAUSE) < PAUSE:
            return False
        self.passed[about] = now
        return True


seldom = Seldom()
logger = logging.getLogger(__name__)
logger.addFilter(seldom)


@contextmanager
def tolerant(settings: Settings, loss: str) -> Iterator[None]:
    """Log what the block raises, unless ``strategies_strict`` is set; *loss* is what a job is then queued without."""
    try:
        yield
    except SoftTimeLimitExceeded:
        raise  # It is for the task that queues this job.
    except Exception as error:
        if settings.strict:
            raise
        logger.error("A job is queued without its %s: %s", loss, error)


def settings_of(conf: Mapping[str, Any]) -> Settings:
    """Return the settings in ``conf`` that are right, and log the others.

    Raises ImproperlyConfigured for the first of them if ``strategies_strict`` is set.
    """
    settings, wrong = read(conf)
    for error in wrong:
        if settings.strict:
            raise error
        logger.error("Jobs are queued without a setting that is wrong: %s", error)
    return settings
