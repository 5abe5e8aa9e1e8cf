"""An app that uses only the documented names of the last release, and so runs on that and on today's code.

As a program, it evaluates the expressions on its standard input: see ``Process`` in ``release.py``.
"""

from __future__ import annotations

import json
import sys
import traceback
from collections.abc import Callable
from functools import cache
from typing import Any

import celery_strategies
from celery_strategies import (
    BacklogFullError,
    Client,
    checkpoint,
    debounce,
    last_checkpoint,
    limit,
    setup,
    unique,
)
from celery_strategies.contrib.topics import EventBus
from celery_strategies.settings import models
from tests.support.project import app, write
from tests.support.waiting import sleep

# The one exception to the documented names. An explicit lease would be final, and the default takes too long.
models.DEFAULT_LEASE = models.DEFAULT_SHORT_LEASE = 3
if not app.conf.get("strategies_group_mode"):
    setup(app)
bus = EventBus(app)


@app.task(name="locate", shared=False)
def locate() -> None:
    write(celery_strategies.__file__)


@app.task(name="limited", shared=False, acks_late=True, reject_on_worker_lost=True)
@limit(to=1, key=lambda name, _seconds=0: name[0])
def limited(name: str, seconds: float = 0) -> None:
    write(name)
    sleep(seconds)
    write(f"{name} done")


@app.task(name="single", shared=False)
@unique
def single(name: str) -> None:
    write(name)


@app.task(name="debounced", shared=False)
@debounce(3, key=lambda name: name[0])
def debounced(name: str) -> None:
    write(name)


@app.task(name="resumable", shared=False, resumable=True)
def resumable(name: str) -> None:
    """Run until the first yield, and end after it."""
    start = last_checkpoint("the start")
    write(f"{name} from {start}")
    while start == "the start":
        sleep(0.1)
        checkpoint("halfway", progress=0.5)


@bus.on("orders.*", queue="jobs")
def bill(topic: str, _payload: object) -> None:
    write(topic)


def send(name: str, task: str = "work", *args: object, tenant: str = "acme", **options: Any) -> str:
    """Publish a job whose id is its name. Return that id, that of the job which it duplicates, or "refused"."""
    options = {"task_id": name, "headers": {"fair_key": tenant}, **options}
    try:
        return str(app.tasks[task].apply_async((name, *args), **options).id)
    except BacklogFullError:
        return "refused"


def get_states(*names: str) -> dict[str, str]:
    return {name: job.state.value for name, job in get_client().get_jobs(names).items()}


def describe_statistics() -> dict[str, object]:
    """Return the figures of the queue by task and by tenant."""
    history = get_client().get_usage_history("jobs", 3600)
    usage = type(history[0]).add_up(history)
    return {
        "tasks": {name: [each.succeeded, each.failed] for name, each in usage.tasks.items()},
        "starts": {name or "": each.starts for name, each in usage.tenants.items()},
        "refused": {name: each.calls for name, each in usage.refusals.items()},
    }


get_client: Callable[[], Client] = cache(lambda: Client(app, actor="ada"))

if __name__ == "__main__":
    for line in sys.stdin:
        try:
            reply = [
                eval(json.loads(line), {**globals(), "client": get_client()}),
                None,
            ]  # From the test.
        except Exception:
            reply = [None, traceback.format_exc()]
        print(json.dumps(reply, default=repr), flush=True)
