"""Signal receivers, classes and tasks that hook into a worker. Each call writes a line to the worker's output."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path
from typing import Any

from billiard.pool import Worker
from billiard.process import current_process
from celery import bootsteps, signals
from celery.utils.log import get_task_logger
from celery.worker import state
from celery.worker.autoscale import Autoscaler
from celery.worker.consumer import Consumer
from celery.worker.request import Request

from tests.system.compatibility.project import app


def report(name: str, *values: Any) -> None:
    """Write a line for ``get_hook_calls``, past Celery's redirection of the output."""
    os.write(2, f"\nhook {json.dumps([name, *values])}\n".encode())


for name in (
    *(
        "worker_before_create_process",
        "worker_process_init",
        "worker_process_shutdown",
        "heartbeat_sent",
    ),
    *(
        "eventlet_pool_started",
        "eventlet_pool_apply",
        "eventlet_pool_preshutdown",
        "eventlet_pool_postshutdown",
    ),
):
    getattr(signals, name).connect(
        lambda signal, exitcode=None, name=name, **_: report(name, exitcode), weak=False
    )


def workloop(*args: Any, original: Any = Worker.workloop, **kwargs: Any) -> Any:
    """Hook into the end of a child as Sentry does."""
    try:
        return original(*args, **kwargs)
    finally:
        report("workloop")


Worker.workloop = workloop


@signals.worker_process_init.connect
def start_slowly_once(**_: Any) -> None:
    delay = Path("startup delay")
    if delay.exists():
        seconds = float(delay.read_text())
        delay.unlink()
        time.sleep(seconds)


class StateReader(bootsteps.StartStopStep):
    """Report ``celery.worker.state`` from a timer, as liveness checks and metrics do."""

    requires = ("celery.worker.components:Timer",)

    def start(self, worker: Any) -> None:
        worker.timer.call_repeatedly(
            0.1, lambda: report("state", len(state.active_requests), state.all_total_count[0])
        )


app.steps["worker"].add(StateReader)


class CustomAutoscaler(Autoscaler):
    def scale_up(self, n: int) -> None:
        report("scale_up")
        super().scale_up(n)


class CustomConsumer(Consumer):
    def on_unknown_task(self, body: Any, message: Any, exc: Exception) -> None:
        report("on_unknown_task", str(exc))
        super().on_unknown_task(body, message, exc)


class FailingRequest(Request):
    def on_failure(self, *args: Any, **kwargs: Any) -> None:
        super().on_failure(*args, **kwargs)
        report("on_failure")
        raise ValueError("the alert service is down")


@app.task(name="killed_with_failing_hook", Request=FailingRequest)
def killed_with_failing_hook() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="describe_process")
def describe_process() -> list[Any]:
    """Write to the log, and return what a task may know about its child process."""
    get_task_logger(__name__).warning("logged by the task")
    print("printed by the task")
    process = current_process()
    return [process.index, process.name, process.daemon, os.getpid() == IMPORTED_BY]


@app.task(name="start_process_group")
def start_process_group() -> None:
    os.setsid()
    report("grandchild", subprocess.Popen(["sleep", "60"]).pid)
    time.sleep(60)


@app.task(name="publish_child")
def publish_child() -> None:
    app.tasks["get_request"].apply_async(queue="life")


IMPORTED_BY = os.getpid()
