"""Tasks that end in every way, and tasks that record how they were delivered."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from celery.exceptions import Ignore, Reject, WorkerTerminate
from celery.worker.control import control_command
from celery.worker.request import Request

from tests.support.project import app, write


@app.task(name="end_with", bind=True, acks_late=True)
def end_with(self, outcome):
    """End the first attempt with *outcome*. A second attempt succeeds."""
    if self.request.retries or self.request.delivery_info["redelivered"]:
        return
    write(outcome)
    if outcome == "retry":
        raise self.retry(countdown=0)
    if outcome == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if outcome.endswith("limit"):
        time.sleep(100)
    errors = {
        "error": ValueError(),
        "memory": MemoryError(),
        "ignore": Ignore(),
        "reject": Reject(requeue=False),
        "requeue": Reject(requeue=True),
    }
    if outcome in errors:
        raise errors[outcome]


@app.task(
    name="describe_attempts",
    bind=True,
    acks_late=True,
    reject_on_worker_lost=True,
    autoretry_for=(KeyError,),
    default_retry_delay=0,
)
def describe_attempts(self):
    """Log the tenant, weight, queue and priority before and after a retry, an automatic retry and a crash."""
    headers, delivery = self.request.headers, self.request.delivery_info
    write(
        f"{headers['fair_key']} {headers['fair_weight']} {delivery['routing_key']} {delivery['priority']}"
    )
    if self.request.retries == 0:
        raise self.retry()
    if self.request.retries == 1:
        raise KeyError
    if not Path("crashed").exists():
        Path("crashed").touch()
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="large", ignore_result=False)
def large(name, payload):
    write(f"{name} {os.getpid()}")
    return payload


class AckAtStart(Request):
    def on_accepted(self, *args, **kwargs):
        super().on_accepted(*args, **kwargs)
        self.acknowledge()


@app.task(name="acked_by_request", acks_late=True, Request=AckAtStart)
def acked_by_request():
    write("started")
    time.sleep(100)


@app.task(name="record_error")
def record_error(request, error, traceback):
    write(f"{request.task}: {type(error).__name__}")


@control_command()
def terminate_worker(panel):
    """End the worker as a bootstep may, without the signal handler of a cold shutdown."""
    raise WorkerTerminate
