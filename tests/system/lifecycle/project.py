"""Tasks that run until the test ends them, and a log of Celery's signals."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

from celery import Celery, Task, signals
from celery.exceptions import Ignore, Reject

from celery_strategies import checkpoint, limit, unique
from tests.support.waiting import sleep
from tests.system.lifecycle.model import DELAY

TASKS = ("export", "durable", "limited", "single")
ENDINGS = ("return", "raise", "retry", "checkpoint", "ignore", "requeue")
SIGNALS = ("task_prerun", "task_success", "task_failure", "task_retry", "task_revoked")


class Project:
    """Add the tasks to an app. Their arguments are the job's number and its tenant."""

    def __init__(self, app: Celery, cleanup: ExitStack) -> None:
        self.app = app
        #: How the next job that wakes up ends.
        self.ending = "return"
        #: The name of each signal, and the number of its job.
        self.signals: list[tuple[str, int]] = []

        def after_return(job: Task, *_: object) -> None:
            self._log_signal("after_return", job)

        task = partial(
            app.task,
            after_return=after_return,
            bind=True,
            shared=False,
            ignore_result=False,
            max_retries=None,
        )

        @task(name="export")
        def export(job: Task, number: int, tenant: str | None) -> None:
            self._work(job)

        @task(name="durable", acks_late=True)
        def durable(job: Task, number: int, tenant: str | None) -> None:
            self._work(job)

        @task(name="limited")
        @limit(to=1)
        def limited(job: Task, number: int, tenant: str | None) -> None:
            self._work(job)

        @task(name="single")
        @unique(key=lambda number, tenant: str(tenant), until="end")
        def single(job: Task, number: int, tenant: str | None) -> None:
            self._work(job)

        for name in SIGNALS:
            receiver = partial(self._log_signal, name)
            getattr(signals, name).connect(receiver, weak=False)
            cleanup.callback(getattr(signals, name).disconnect, receiver)

    def _work(self, task: Task) -> None:
        sleep(1)
        match self.ending:
            case "raise":
                raise ValueError
            case "retry":
                raise task.retry(countdown=DELAY)
            case "checkpoint":
                checkpoint(progress=0.5)
            case "ignore":
                raise Ignore
            case "requeue":
                raise Reject(requeue=True)

    def _log_signal(self, name: str, sender: Task, **fields: Any) -> None:
        arguments = fields.get("args") or (fields.get("request") or sender.request).args
        self.signals.append((name, arguments[0]))
