"""Tasks that use every kind of connection that a job can open."""

from __future__ import annotations

import asyncio
import gc
import time

from celery_strategies import checkpoint
from tests.support.project import app, write

gc.disable()  # It would close the connections of backends that the worker has forgotten.


@app.task(name="parent", ignore_result=False)
def parent(name: str) -> None:
    """Save a checkpoint, and publish a job whose result Celery subscribes to."""
    time.sleep(0.2)
    checkpoint(1)
    app.tasks["add"].delay(1, 1)
    write(name)


@app.task(name="async_parent", ignore_result=False)
async def async_parent(name: str) -> None:
    """Publish from a thread, and leave the result in a reference cycle."""
    await asyncio.sleep(0.2)
    garbage: list[object] = [await asyncio.to_thread(app.tasks["add"].delay, 1, 1)]
    garbage.append(garbage)
    await asyncio.to_thread(write, name)
