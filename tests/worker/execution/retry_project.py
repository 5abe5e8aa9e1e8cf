"""Tasks that are retried although their process is killed."""

from __future__ import annotations

import os
import signal
import time

from tests.support.project import app, write


@app.task(name="crash_once", bind=True, retry_on_worker_lost=True, default_retry_delay=0.2)
def crash_once(task, name):
    write(f"{name} again" if task.request.retries else name)
    if not task.request.retries:
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="retry_and_hang", bind=True, time_limit=5)
def retry_and_hang(task, name):
    write(f"{name} again" if task.request.retries else name)
    if not task.request.retries:
        task.retry(countdown=0, throw=False)
        time.sleep(60)
