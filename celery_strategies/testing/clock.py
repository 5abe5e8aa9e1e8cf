"""A clock that stands still until the test advances it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime, tzinfo
from functools import cache
from typing import Any
from unittest.mock import patch

from celery import Celery
from redis import Redis

from celery_strategies.broker import publish
from celery_strategies.broker.connection import RedisConnection
from celery_strategies.broker.keys import KombuNames
from celery_strategies.broker.scripts import Script, load_library, load_script
from celery_strategies.broker.store import base
from celery_strategies.consumer.ipc import runs

#: The Unix time in microseconds. Each script adds one, because the time of a fetch identifies its delivery.
KEY = "test clock"
READ_KEY = f"""(function(us)
  return {{ string.format('%d', math.floor(us / 1e6)), string.format('%d', us % 1e6) }}
end)(redis.call('INCR', '{KEY}'))"""


def extend_short_expiries(source: str) -> str:
    """Return a script whose idle limits do not expire in real time, while the time of a slow test stands still."""
    return source.replace("IDLE_GRACE_MS = 30000", "IDLE_GRACE_MS = 3600000")


@cache
def use_clock(script: Script) -> Script:
    """Return a script or library that reads the time from ``KEY``."""
    source = script.source.replace("redis.call('TIME')", READ_KEY)
    return Script.from_source(extend_short_expiries(source))


def load_with_clock(name: str, kombu_names: KombuNames) -> Script:
    """Return a script that reads the time from ``KEY``."""
    return use_clock(load_script(name, kombu_names))


class Clock:
    """The time of ``time.time()``, of an app's countdowns, of the slots' usage and of Redis as this process sees it.

    Other processes and the expiry of keys still follow the real time.
    """

    def __init__(self, client: Redis) -> None:
        self._client = client
        self._now_ms = 1000 * int(time.time())
        #: The time of Redis before the last advance.
        self._previous_us = 0
        self.is_installed = False
        client.set(KEY, 1000 * self._now_ms)

    def time(self) -> float:
        """Return the Unix time in seconds."""
        return self._now_ms / 1000

    def time_while_installed(self) -> float:
        """Replace ``time.time()``. A module that runs ``from time import time`` during a test keeps this function."""
        return self.time() if self.is_installed else time.time_ns() / 10**9

    def advance(self, seconds: float) -> None:
        """Let time pass, to the nearest millisecond."""
        self._now_ms += round(1000 * seconds)
        step_us = 1000 * round(1000 * seconds)
        self._previous_us = self._client.incrby(KEY, step_us) - step_us

    def align(self) -> None:
        """Take back the microseconds that scripts have added, before they add up to a millisecond.

        Call this after :meth:`advance`. The time of Redis never goes back.
        """
        self._client.set(KEY, max(1000 * self._now_ms, self._previous_us))

    @contextmanager
    def install(self, app: Celery) -> Iterator[None]:
        """Replace the real time inside the block."""
        execute = RedisConnection.execute

        def execute_with_clock(connection: RedisConnection, *command: Any) -> Any:
            if command == ("TIME",):
                return [
                    b"%d" % part for part in divmod(int(execute(connection, "GET", KEY)), 10**6)
                ]
            return execute(connection, *command)

        class StoppedDatetime(datetime):
            """For Celery's check whether a job has expired."""

            @classmethod
            def now(cls, tz: tzinfo | None = None) -> Any:
                return datetime.fromtimestamp(time.time(), tz)

        with (
            patch("celery.worker.request.datetime", StoppedDatetime),
            patch.object(RedisConnection, "execute", execute_with_clock),
            patch.object(base, "load_script", load_with_clock),
            patch.object(base, "load_library", lambda names: use_clock(load_library(names))),
            patch.object(publish, "load_script", load_with_clock),
            patch.object(self, "is_installed", True),
            patch.object(time, "time", self.time_while_installed),
            patch.object(runs, "monotonic", self.time),
            patch.object(app, "now", lambda: datetime.fromtimestamp(self.time(), app.timezone)),
        ):
            yield
