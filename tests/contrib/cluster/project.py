"""The test project, with tasks that have limits, unique keys and chords."""

from __future__ import annotations

import os
from typing import Any

from celery import Celery

from celery_strategies import debounce, limit, unique
from tests.support import project


def add_tasks(app: Celery) -> Celery:
    """Register the additional tasks."""
    app.conf.task_routes = {"limited": "reports"}

    @app.task(name="total", shared=False, ignore_result=False)
    def total(numbers: list[int]) -> int:
        return sum(numbers)

    @app.task(name="once", shared=False)
    @unique()
    def once(name: str) -> None:
        project.write(name)

    @app.task(name="flaky_unique", shared=False, bind=True)
    @unique(until="end")
    def flaky_unique(self: Any, name: str) -> None:
        """Retry once, and then log the job."""
        if not self.request.retries:
            raise self.retry(countdown=0)
        project.write(name)

    @app.task(name="save", shared=False)
    @debounce(1, key=lambda name: "document")
    def save(name: str) -> None:
        project.write(name)

    @app.task(name="limited", shared=False)
    @limit(1)
    def limited(name: str) -> None:
        project.write(name)

    @app.task(name="whose", shared=False, bind=True)
    def whose(self: Any, name: str) -> None:
        """Log the job with its worker."""
        project.write(f"{name} {self.request.hostname}")

    return app


if "TEST_PROJECT" in os.environ:
    app = add_tasks(project.app)
