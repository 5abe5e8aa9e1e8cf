"""The default leases, shortened. An explicit lease would be final."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

from celery_strategies import limit
from celery_strategies.settings import models
from tests.support.project import app, write

models.DEFAULT_LEASE = models.DEFAULT_SHORT_LEASE = 3


def hold(name: str) -> None:
    """Run until the test creates a file."""
    write(name)
    while not Path("go").exists():
        time.sleep(0.05)
    write(f"{name} done")


async def hold_async(name: str) -> None:
    await asyncio.to_thread(hold, name)


body = hold_async if app.conf.strategies_pool == "asyncio" else hold
app.task(name="hold", acks_late=True)(limit(to=1)(body))
