"""Things that applications do to their workers, outside of Celery's settings."""

from __future__ import annotations

import os
import signal
import time

from celery import signals
from celery.exceptions import WorkerShutdown
from celery.worker import state
from celery.worker.control import control_command

from tests.support.project import app, write


@signals.worker_ready.connect
def prepare(**_):
    if app.conf.get("preparation_seconds"):
        time.sleep(app.conf.preparation_seconds)
        write("prepared")


@signals.task_postrun.connect
def shut_down_after_a_job(args, **_):
    if list(args) == ["shut down"]:
        raise WorkerShutdown(0)


@control_command()
def revoke_quietly(panel, task_id):
    state.revoked.add(task_id)
    return "done"


@control_command()
def register_task(panel):
    app.task(name="registered late", lazy=False, shared=False)(write)
    panel.consumer.update_strategies()
    return "done"


@app.task(name="describe_request", bind=True)
def describe_request(task):
    write(repr([task.request.id, task.request.headers]))


@app.task(name="crash")
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="errback")
def errback(request, error, traceback):
    write(f"{request.id!r} {type(error).__name__}")


@app.task(name="interrupt", ignore_result=False)
def interrupt():
    raise KeyboardInterrupt
