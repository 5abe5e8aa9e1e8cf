"""A project whose asyncio workers take a second to exit."""

from __future__ import annotations

import asyncio
import os
import time

from celery_strategies import lifespan
from tests.support.project import app, write


@lifespan
async def exit_slowly():
    yield
    await asyncio.sleep(1)


@app.task(name="tick", acks_late=True)
def tick(name):
    """Log the process id for as long as the job runs."""
    while True:
        write(str(os.getpid()))
        time.sleep(0.05)
