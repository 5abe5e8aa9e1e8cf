"""Tasks that outlast SIGTERM, or that fill Redis."""

from __future__ import annotations

import asyncio
import signal
import time

from celery import signals

from celery_strategies import checkpoint
from tests.support.project import app, write


@signals.task_revoked.connect
def log_revoke(request, **_):
    write(f"revoked {request.id}")


@app.task(name="deaf", ignore_result=False)
def deaf():
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    write("deaf")
    time.sleep(600)


@app.task(name="attentive")
def attentive():
    write("attentive")
    while True:
        checkpoint()
        time.sleep(0.05)


@app.task(name="fan out", ignore_result=False)
def fan_out():
    write("started")
    app.tasks["work"].delay("child")


@app.task(name="async fan out", ignore_result=False)
async def fan_out_async():
    write("started")
    await asyncio.to_thread(app.tasks["work"].delay, "child")
