"""A project whose asyncio workers take a second to exit, and one of whose jobs waits for a shutdown to begin."""

from __future__ import annotations

import asyncio
import os
import time

from celery.signals import task_received

from celery_strategies import lifespan
from tests.support.project import app, write
from tests.support.waiting import wait_until


@lifespan
async def exit_slowly():
    yield
    await asyncio.sleep(1)


@task_received.connect
def wait_for_shutdown(sender, request, **_):
    if request.args[0] == "slow-to-start":
        write("received")
        wait_until(lambda: sender.context.table.worker.stopping)


@app.task(name="tick", acks_late=True)
def tick(name):
    """Log the process id for as long as the job runs."""
    while True:
        write(str(os.getpid()))
        time.sleep(0.05)
