"""Tasks that publish others. Each takes its tenant as ``account``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from celery import Celery, Task

from celery_strategies import BacklogFullError, OutgoingJob, checkpointed, publish
from tests.support import project
from tests.support.waiting import sleep

#: The options of the import in the guide.
FEEDS = {
    "resumable": True,
    "autoretry_for": [BacklogFullError],
    "max_retries": None,
    "default_retry_delay": 1,
}
#: The options with which a job of ``acme`` passes at the limit.
AS_RETRY = {"retries": 1, "headers": {"fair_key": "acme"}}


def get_tenant(job: OutgoingJob) -> object:
    return job.argument("account")


def add_tasks(app: Celery, write: Callable[[str], object]) -> None:  # noqa: C901  # Each task counts as a branch.
    """Define the tasks. The tests route ``row`` to the queue ``rows``."""

    @app.task(name="row", shared=False)
    def row(account: str | None, name: object = "row") -> None:
        write(str(name))

    @app.task(name="step", bind=True, ignore_result=False, shared=False)
    def step(self: Task, account: str, name: str, then: Any = None, rows: int = 0) -> None:
        """Publish some rows to the job's own queue. Then retry, fail, hang, or be replaced with a signature."""
        write(name)
        for _ in range(rows):
            row.apply_async([account], queue="jobs", countdown=3600)
        if then == "retry" and not self.request.retries:
            raise self.retry(countdown=0, kwargs={"rows": 0})
        if then == "fail":
            raise ValueError(name)
        if then == "hang":
            sleep(600)
        if isinstance(then, dict):
            raise self.replace(app.signature(then))

    @app.task(name="alert", shared=False)
    def alert(request: Any, error: object, traceback: object) -> None:
        """An errback that Celery calls in place."""
        step.delay("acme", "alerted")

    def publish_rows(account: str, count: int) -> None:
        """Publish rows until one is refused, and log how many were accepted."""
        for accepted in range(count):
            try:
                row.delay(account)
            except BacklogFullError:
                write(f"refused after {accepted}")
                return
        write(f"published {count}")

    app.task(name="publish", shared=False)(publish_rows)
    app.task(name="resumable publish", resumable=True, shared=False)(publish_rows)

    @app.task(name="async publish", shared=False)
    async def publish_from_coroutine(account: str, count: int) -> None:
        await publish(row.s(account))
        await asyncio.to_thread(publish_rows, account, count)

    @app.task(name="import", shared=False, **FEEDS)
    def start_import(account: str, count: int) -> None:
        for number in checkpointed(range(count)):
            row.delay(account, number)


if app := getattr(project, "app", None):
    add_tasks(app, project.write)
