"""Tasks that fail in every way. Some succeed once the file ``fixed`` exists."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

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
def secret(password, seconds=0):
    write("secret")
    time.sleep(seconds)
    raise ValueError


@app.task(name="secret_reject", keep_failed=False)
def secret_reject():
    raise Reject(ValueError(), requeue=False)


@app.task(name="flaky", ignore_result=False)
def flaky(number):
    if not Path("fixed").exists():
        raise ConnectionRefusedError
    return number


@app.task(name="note", ignore_result=False)
def note(value):
    write(str(value))


@app.task(name="retry_from_thread", bind=True)
def retry_from_thread(self):
    def retry(request):
        self.request_stack.push(request)
        self.retry(countdown=0.1, throw=False)

    write(f"try {self.request.retries}")
    if not self.request.retries:
        with ThreadPoolExecutor(1) as executor:
            executor.submit(retry, self.request).result()


@app.task(name="fail_then_hang", ignore_result=False)
def fail_then_hang():
    if not Path("fixed").exists():
        raise ValueError
    write("hanging")
    time.sleep(60)
