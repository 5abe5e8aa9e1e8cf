"""Tasks for real workers, which wait until the test lets them end in some way."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path

from celery import Task, signals

from tests.support.project import app, write
from tests.support.waiting import wait_until


def end(task, name, ending):
    match ending:
        case "raise":
            raise ValueError(name)
        case "retry":
            raise task.retry(countdown=0)
        case "replace":
            return task.replace(app.signature("work", ["replacement"]))
        case "checkpoint":
            from celery_strategies import checkpoint  # Stock workers load this module too.

            checkpoint()
        case "exit":
            raise SystemExit(1)
        case "crash":
            os.kill(os.getpid(), signal.SIGKILL)
    return write(f"{name} done")


class TaskWithCleanup(Task):
    def after_return(self, status, value, task_id, args, kwargs, einfo):
        """Write the call to a file beside the job's gate."""
        with Path(args[1]).with_name("after_return").open("a") as file:
            file.write(f"{args[0]} {status}\n")


@app.task(name="held", base=TaskWithCleanup, bind=True, ignore_result=False)
def held(task, name, gate, ending="return"):
    if ending == "ignore SIGTERM":
        signal.signal(signal.SIGTERM, lambda *_: write("SIGTERM"))
    elif ending == "exit at SIGTERM":
        signal.signal(signal.SIGTERM, lambda *_: os._exit(1))
    write(name)
    wait_until(Path(gate).exists, timeout=60)
    return end(task, name, ending)


@app.task(name="held_async", base=TaskWithCleanup, bind=True, ignore_result=False)
async def held_async(task, name, gate, ending="return"):
    write(name)
    await asyncio.to_thread(wait_until, Path(gate).exists, timeout=60)
    return end(task, name, ending)


@signals.task_revoked.connect
def log_revoke(request, **_):
    write(f"{request.args[0]} revoked")
