"""Things that applications do to their workers, outside of Celery's settings."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from functools import wraps
from pathlib import Path

from celery import Task, bootsteps, current_task, signals
from celery.backends.redis import RedisBackend
from celery.exceptions import WorkerShutdown
from celery.worker import state
from celery.worker.control import control_command, rate_limit

from tests.support.project import app, write


@signals.worker_ready.connect
def prepare(**_):
    state.revoked.add("revoked at startup")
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


class AsyncTask(Task):
    """The usual way to run ``async def`` tasks on a stock worker."""

    def __call__(self, *args, **kwargs):
        return asyncio.run(self.run(*args, **kwargs))


class ContextTask(Task):
    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


@app.task(name="own loop", base=AsyncTask, ignore_result=False)
async def run_on_own_loop():
    return 42


@app.task(name="never awaited", base=ContextTask, store_errors_even_if_ignored=True)
async def never_awaited():
    write("ran")


@app.task(name="catch_timeout", time_limit=0.3, ignore_result=False)
def catch_timeout():
    try:
        time.sleep(60)
    except BaseException as error:
        return type(error).__name__


@control_command()
def slow_down(panel):
    rate_limit(panel, "stamp", "1/h")
    return "done"


def check_arguments(function):
    """A synchronous decorator, like that of ``pydantic=True``."""

    @wraps(function)
    def call(*args):
        return function(*args)

    return call


@app.task(name="decorated", ignore_result=False)
@check_arguments
async def decorated():
    await asyncio.sleep(0)
    return current_task.name


@app.task(name="name_storing_thread", ignore_result=False)
async def name_storing_thread():
    def record_thread(*args, store=RedisBackend.set, **kwargs):
        write(threading.current_thread().name)
        return store(*args, **kwargs)

    RedisBackend.set = record_thread


class SlowDown(bootsteps.StartStopStep):
    """Change a rate limit as Celery's documentation of bootsteps does."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def start(self, consumer):
        def slow_down():
            app.tasks["stamp"].rate_limit = "1/h"
            consumer.reset_rate_limits()
            write("slowed down")

        if app.conf.get("slows_down") == "at once":
            slow_down()
        elif app.conf.get("slows_down"):
            consumer.timer.call_after(1, slow_down)


app.steps["consumer"].add(SlowDown)


@signals.task_prerun.connect
def wait_in_hook(task, **_):
    """Keep a job of the asyncio pool waiting before its coroutine starts, as a slow result backend would."""
    if task.name == "held up":
        from celery_strategies.worker.pools.greenlet_bridge import await_result

        write("waiting")
        while not Path("continue").exists():
            await_result(asyncio.sleep(0.02))


@app.task(name="held up", acks_late=True, ignore_result=False)
async def held_up():
    write("ran")
