"""Tasks that fail in every way."""

from __future__ import annotations

import os
import signal
import time

from celery.exceptions import Ignore, Reject

from tests.support.project import app, write


@app.task(name="exhaust", bind=True, max_retries=2)
def exhaust(self):
    raise self.retry(exc=KeyError("again"), countdown=0)


@app.task(name="late_error", acks_late=True)
def late_error():
    class UnpicklableError(ValueError):
        pass

    raise UnpicklableError("x" * 100_000)


@app.task(name="reject", acks_late=True)
def reject():
    raise Reject("not mine", requeue=False)


@app.task(name="ignore")
def ignore():
    raise Ignore


@app.task(name="overrun", time_limit=0.3)
def overrun():
    time.sleep(60)


@app.task(name="crash")
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="secret", keep_failed=False)
def secret(password):
    write("secret")
    raise ValueError


@app.task(name="secret_reject", keep_failed=False)
def secret_reject():
    raise Reject(ValueError(), requeue=False)
