"""The test project, with tasks that call ``checkpoint()``."""

from __future__ import annotations

import asyncio
import os
import signal
import time

from celery_strategies import checkpoint, last_checkpoint
from tests.support.project import app, write


@app.task(
    name="steps", resumable=True, ignore_result=False, acks_late=True, reject_on_worker_lost=True
)
def steps(name):
    """Log steps until the job is stopped."""
    try:
        for step in range(last_checkpoint(0), 10**6):
            write(f"{name} {step}")
            checkpoint(step + 1)
            time.sleep(0.1)
    finally:
        write(f"{name} stops")


@app.task(name="async_steps", resumable=True, ignore_result=False)
async def async_steps(name):
    try:
        for step in range(last_checkpoint(0), 10**6):
            await asyncio.to_thread(write, f"{name} {step}")
            await checkpoint(step + 1)
            await asyncio.sleep(0.1)
    finally:
        write(f"{name} stops")


@app.task(name="hang", ignore_result=False, checkpoint_timeout=3)
def hang():
    """Make checkpoints for longer than the timeout, and then none."""
    deadline = time.monotonic() + 3.5
    while time.monotonic() < deadline:
        checkpoint("alive")
        time.sleep(0.01)
    write("hangs")
    time.sleep(3600)


@app.task(name="async_hang", ignore_result=False, checkpoint_timeout=3)
async def async_hang():
    deadline = time.monotonic() + 3.5
    while time.monotonic() < deadline:
        await checkpoint("alive")
        await asyncio.sleep(0.01)
    write("hangs")
    await asyncio.sleep(3600)


@app.task(
    name="crash",
    resumable=True,
    ignore_result=False,
    retry_on_worker_lost=True,
    default_retry_delay=0,
)
def crash():
    """Die after a checkpoint, unless the job resumes."""
    if (state := last_checkpoint()) is None:
        checkpoint("saved")
        os.kill(os.getpid(), signal.SIGKILL)
    return state


@app.task(name="poison", resumable=True, acks_late=True, reject_on_worker_lost=True)
def poison():
    """Die in each run. The first two save a new state."""
    write(f"poison {last_checkpoint(0)}")
    checkpoint(min(2, last_checkpoint(0) + 1))
    os.kill(os.getpid(), signal.SIGKILL)
