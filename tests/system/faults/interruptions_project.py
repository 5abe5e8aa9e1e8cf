"""Tasks for ``test_interruptions.py``."""

from __future__ import annotations

import time
from pathlib import Path

from celery.exceptions import SoftTimeLimitExceeded
from celery.worker.control import control_command

from tests.support.project import app, write
from tests.system.faults import guarantees_project  # noqa: F401  # Registers its tasks.


@control_command()
def call_redis_slowly(panel):
    """Stand for a slow call of the autoscaler or of a remote control command."""
    panel.consumer.pool.context.store.connection.execute("BLPOP", "missing", 4)


@app.task(name="tidy")
def tidy():
    try:
        Path("started").touch()
        while True:  # Python would not handle a signal that arrives just before a long sleep.
            time.sleep(0.05)
    except SoftTimeLimitExceeded:
        write("interrupted")


@app.task(name="slow_to_cancel", ignore_result=False, on_retry=lambda *_: time.sleep(2))
def slow_to_cancel():
    write("start")
    while True:
        time.sleep(0.05)


@app.task(name="retry_once", bind=True, acks_late=True)
def retry_once(self, seconds):
    write(f"attempt {self.request.retries}")
    if not self.request.retries:
        time.sleep(seconds)
        raise self.retry(countdown=0)
