"""The test project, with extra tasks for fault injection."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import threading
import time
from typing import Any

import redis
from celery import signals

from celery_strategies import fencing_token
from tests.support.project import LOG, app

client = redis.Redis.from_url(json.loads(os.environ["TEST_PROJECT"])["log_url"])


def wait_for_gate() -> None:
    """Block until the test sets the key "gate"."""
    while not client.exists("gate"):
        time.sleep(0.02)


@app.task(name="early", ignore_result=False)
def early(name: str, seconds: float = 0) -> None:
    """Log the PID, then sleep. Acknowledged early."""
    client.rpush(LOG, f"{name} {os.getpid()}")
    time.sleep(seconds)


@app.task(name="ordered", acks_late=True, reject_on_worker_lost=True)
def ordered(name: str, seconds: float = 0, is_gated: bool = False) -> None:
    """Log the start, with the fencing token and PID, and the end. Only the first attempt sleeps or is gated."""
    # Counted first, because the test may kill the process as soon as it sees the start.
    is_first = client.incr(f"tries of {name}") == 1
    client.rpush(LOG, f"{name} begins {fencing_token()} {os.getpid()}")
    if is_first:
        time.sleep(seconds)
        if is_gated:
            wait_for_gate()
    client.rpush(LOG, f"{name} ends")


@signals.task_revoked.connect
def quit_during_revoke(request: Any, **_: object) -> None:
    """Begin a cold shutdown in the middle of the command that terminates the job with the id "quits"."""
    if request.id == "quits":
        signal.raise_signal(signal.SIGQUIT)


@app.task(name="gated", acks_late=True, reject_on_worker_lost=True)
def gated(name: str, seconds: float = 0) -> None:
    """Log the start, block until the test sets the key "gate", sleep, and log the end."""
    client.rpush(LOG, name)
    wait_for_gate()
    time.sleep(seconds)
    client.rpush(LOG, f"{name} done")


@app.task(name="endless", acks_late=True, reject_on_worker_lost=True, ignore_result=False)
def endless(name: str) -> None:
    """Log the start, and run until terminated."""
    client.rpush(LOG, name)
    time.sleep(3600)


@app.task(name="endless_coroutine", acks_late=True, ignore_result=False)
async def endless_coroutine(name: str) -> None:
    client.rpush(LOG, name)
    await asyncio.sleep(3600)


@signals.task_received.connect
def die_before_the_start(request, **_: object) -> None:
    """Kill the first process that receives ``crash_on_receive``, before the task starts."""
    if request.name == "crash_on_receive" and client.incr("deaths of crash_on_receive") == 1:
        os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="crash_on_receive")
def crash_on_receive(name: str) -> None:
    client.rpush(LOG, name)


@app.task(name="timed", bind=True, acks_late=True, reject_on_worker_lost=True)
def timed(task: Any, name: str, seconds: float, retries: int = 0) -> None:
    """Log the process, thread and time of the start and the end. Retries get a numbered suffix."""
    done = task.request.retries
    where = f"{os.getpid()} {threading.get_ident()}"
    client.rpush(LOG, f"{name}{f'+{done}' if done else ''} begins {where} {time.time()}")
    time.sleep(seconds)
    if done < retries:
        client.rpush(LOG, f"{name} waits {where} {time.time()}")
        raise task.retry(countdown=seconds)
    client.rpush(LOG, f"{name} ends {where} {time.time()}")


@app.task(name="ends")
def ends(how: str) -> None:
    """Log the start, and end once the test sets the key "gate". Acknowledged early."""
    client.rpush(LOG, how)
    wait_for_gate()
    if how == "never":
        time.sleep(3600)
    if how == "failure":
        raise ValueError("declined")
