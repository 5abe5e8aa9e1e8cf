"""Tasks for ``test_guarantees.py``."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from unittest.mock import Mock

import redis
from celery import signals

from celery_strategies.worker.pools import threads
from tests.support.project import app, write
from tests.support.waiting import wait_until


@signals.worker_ready.connect
def redirect_consumer(sender, **_):
    """Make Celery's consumer reconnect to ``reconnect_url``. The rest of the worker keeps the broker's URL."""
    if url := app.conf.get("reconnect_url"):
        sender.connection_for_read = lambda **_: sender.ensure_connected(
            app.connection_for_read(url)
        )


@app.task(name="late_until", acks_late=True)
def late_until(marker):
    """Run until a file exists. Each worker returns another value."""
    write("first")
    wait_until(Path(marker).exists, timeout=100)
    return os.getpid()


@app.task(name="hang", ignore_result=False)
def hang(seconds=100):
    write(str(os.getpid()))
    time.sleep(seconds)


@app.task(name="errback")
def errback(request, error, traceback):
    write(f"errback {type(error).__name__}")


@app.task(name="hourly", rate_limit="1/h")
def hourly(name):
    write(name)


@app.task(name="retry_when_full", bind=True)
def retry_when_full(self):
    if self.request.retries:
        return write("retried")
    redis.Redis.from_url(app.conf.broker_url).config_set("maxmemory", 1)
    raise self.retry(countdown=0)


@app.task(name="suspect", bind=True, acks_late=True)
def suspect(self, name, barrier):
    """All three jobs are running when the poison first kills the worker. After that, the others finish."""
    write(name)
    with Path(barrier).open("a") as file:
        file.write(".")
    wait_until(lambda: Path(barrier).stat().st_size >= 3)
    if name == "poison":
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(0.5 if self.request.delivery_info["redelivered"] else 100)
    write(f"{name} done")


@app.task(name="retry_after_outage_begins", bind=True)
def retry_after_outage_begins(self, marker):
    """Retry over a pooled connection that is dead, and on which the queue has not been declared."""
    app.send_task("work", ("unused",), queue="other", ignore_result=True)
    write(f"attempt {self.request.retries}")
    if not self.request.retries:
        wait_until(Path(marker).exists)
        write("retrying")
        raise self.retry(countdown=0)


@app.task(name="retry_quietly", bind=True)
def retry_quietly(self):
    write("first")
    if not self.request.retries:
        self.retry(countdown=0, throw=False)


@app.task(name="retry_while_backend_fails", bind=True, ignore_result=False)
def retry_while_backend_fails(self):
    backend = redis.Redis.from_url(app.conf.result_backend)
    backend.delete(key := self.backend.get_key_for_task(self.request.id))
    write(f"attempt {self.request.retries}")
    if not self.request.retries:
        backend.lpush(key, "wrong type")  # A slot would wait for a backend that is only full.
        raise self.retry(countdown=0)


@app.task(name="hang_with_slow_revoke", bind=True, ignore_result=False)
def hang_with_slow_revoke(self):
    """Hang, with a result backend that takes a second to store the outcome of the termination."""
    mark_as_revoked = self.backend.mark_as_revoked

    def mark_slowly(*args, **kwargs):
        time.sleep(1)
        mark_as_revoked(*args, **kwargs)
        write("stored")

    self.backend = self.backend  # The app's backend is local to each greenlet.
    self.backend.mark_as_revoked = mark_slowly
    write("started")
    time.sleep(100)


@app.task(name="hang_async", ignore_result=False)
async def hang_async():
    write("hanging")
    await asyncio.sleep(100)


@app.task(name="retry_async", bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
async def retry_async(self, marker, is_automatic):
    write(f"attempt {self.request.retries}")
    if not self.request.retries:
        await asyncio.to_thread(wait_until, Path(marker).exists)
        raise KeyError if is_automatic else self.retry()


@app.task(name="retry_when_full_async", bind=True)
async def retry_when_full_async(self):
    if self.request.retries:
        return write("retried")
    redis.Redis.from_url(app.conf.broker_url).config_set("maxmemory", 1)
    raise self.retry(countdown=0)


@app.task(name="hang_with_failing_revoke", bind=True, ignore_result=False)
def hang_with_failing_revoke(self):
    """Hang, with a result backend that cannot store the outcome of the termination."""
    threads.TERMINATION_TIMEOUT = 0.5
    self.backend = self.backend
    self.backend.mark_as_revoked = Mock(side_effect=OSError)
    write("started")
    time.sleep(100)
