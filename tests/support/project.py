"""The test project. Its tasks append entries to a Redis list.

Tests create the app with :func:`make_app`. Workers load this module with ``-A``, and get the same settings from the
environment variable ``TEST_PROJECT``. Each child of a worker has a thread, unless ``idle_thread`` is set to False.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import redis
from celery import Celery, Task, signals

from tests.support.threads import start_idle_thread
from tests.support.waiting import sleep

LOG = "log"

#: Default settings, which a test may override.
SETTINGS = {
    "broker_connection_retry_on_startup": True,
    "task_default_queue": "jobs",
    "task_ignore_result": True,
}


def make_app(  # noqa: C901  # Each nested task counts as a branch.
    log_url: str, settings: Mapping[str, Any], *, stock: bool = False
) -> Celery:
    """Return a new app with the tasks of the tests, which write to the Redis at *log_url*.

    With *stock*, celery_strategies is not imported.
    """
    if not stock:
        import celery_strategies  # noqa: F401
    app = Celery("tests", set_as_current=False)
    app.conf.update({**SETTINGS, **settings})
    client = redis.Redis.from_url(log_url)

    def write(entry: str) -> int:
        return int(client.rpush(LOG, entry))

    @app.task(name="work", shared=False)
    def work(name: str, seconds: float = 0) -> None:
        """Log *name* and sleep. Acknowledged early, which is Celery's default."""
        write(name)
        sleep(seconds)

    @app.task(name="late", shared=False, acks_late=True, reject_on_worker_lost=True)
    def late(name: str, seconds: float = 0) -> None:
        """Log the start and the end. Acknowledged late, so the job survives its worker."""
        write(name)
        sleep(seconds)
        write(f"{name} done")

    @app.task(name="die", shared=False, acks_late=True, reject_on_worker_lost=True)
    def die(name: str, times: int = 1) -> None:
        """Kill the current process on the first *times* attempts."""
        write(name)
        if client.incr(f"deaths of {name}") <= times:
            os.kill(os.getpid(), signal.SIGKILL)

    @app.task(name="rated", shared=False, rate_limit="20/s")
    def rated(name: str) -> None:
        write(name)

    @app.task(name="stamp", shared=False)
    def stamp(name: str) -> None:
        """Log the start time as a Unix timestamp."""
        write(str(time.time()))

    @app.task(name="again", shared=False, bind=True)
    def again(self: Task, name: str, times: int) -> None:
        """Retry *times* times with a short countdown."""
        write(name)
        if self.request.retries < times:
            raise self.retry(countdown=0.2)

    @app.task(name="fail", shared=False)
    def fail(name: str) -> None:
        write(name)
        raise ValueError(name)

    @app.task(name="add", shared=False, ignore_result=False)
    def add(x: int, y: int) -> int:
        return x + y

    return app


def share_slot_table(sender: Any, **_: object) -> None:
    """Tell the test's ``Worker`` where it can watch the sidecar and the slots."""
    if (table := getattr(sender.pool, "table", None)) and "TEST_TABLE_FILE" in os.environ:
        location = [f"/proc/{os.getpid()}/fd/{table.fd}", table.capacity]
        Path(os.environ["TEST_TABLE_FILE"]).write_text(json.dumps(location))


if "TEST_PROJECT" in os.environ:
    signals.worker_ready.connect(share_slot_table)
    _project = json.loads(os.environ["TEST_PROJECT"])
    app = make_app(**_project)
    app.set_current()
    # One client for good: a destructor that runs inside a task swallows what a signal handler raises at that moment.
    _log_client = redis.Redis.from_url(_project["log_url"])
    if app.conf.get("idle_thread", True):
        signals.worker_process_init.connect(start_idle_thread)
    if app.conf.get("needs_wakeup"):
        # An idle slot also fetches every few seconds, which would hide a lost wakeup.
        from celery_strategies.worker.execution import runner

        runner.MAX_IDLE_WAIT = 3600


def write(entry: str) -> None:
    """Write to the log from a task outside of this module."""
    _log_client.rpush(LOG, entry)
