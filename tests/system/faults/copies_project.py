"""Tasks whose runs end when the test says so."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path

from celery import signals

from tests.support.project import app, write

WORKER = os.environ["TEST_WORKER"]


def wait_for(gate):
    while not Path(f"{WORKER}.{gate}").exists():
        time.sleep(0.02)


@app.task(name="charge", acks_late=True)
def charge():
    write("started")
    wait_for("end")
    write("ended")


@app.task(name="charge_async", acks_late=True)
async def charge_async():
    await asyncio.to_thread(charge.run)


@signals.task_success.connect
def hold_after_publishing(sender, **_):
    if sender.name == "charge" and Path(f"{WORKER}.hold").exists():
        write("published")
        wait_for("release")
