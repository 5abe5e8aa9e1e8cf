"""Tasks that publish other tasks and record their tenants. Used by test_inheritance.py."""

from __future__ import annotations

import os
import time
from typing import Any

import redis
from celery import Celery, Task

from celery_strategies import Publication

URL = os.environ["TEST_BROKER_URL"]

app = Celery("project", broker=URL, backend=URL)
app.conf.update(
    strategies_fair_share="tests.publishing.project:fair_share",
    result_chord_retry_interval=0.1,
    task_default_queue="jobs",
)


def fair_share(publication: Publication) -> Any:
    """Return the ``tenant`` argument, or an invalid tenant for the ``invalid_tenant`` task."""
    if publication.task.endswith("invalid_tenant"):
        return 3.5
    return publication.argument("tenant")


# The tests reload this module, so shared tasks would be registered twice in every later app.
@app.task(bind=True, shared=False)
def record(self: Task, *_: Any, label: str, tenant: str | None = None) -> None:
    client = redis.Redis.from_url(URL)
    client.hset("recorded", label, (self.request.headers or {}).get("fair_key") or "no tenant")
    client.close()


@app.task(shared=False)
def invalid_tenant(*_: Any, label: str) -> None:
    record.delay(label=label)


@app.task(bind=True, max_retries=1, shared=False)
def retry(self: Task, label: str, tenant: str) -> None:
    if not self.request.retries:
        raise self.retry(countdown=0)
    record.delay(label=label)


@app.task(bind=True, shared=False)
def replace(self: Task, label: str, tenant: str) -> None:
    raise self.replace(record.si(label=label))


@app.task(shared=False)
def fail(*_: Any, tenant: str) -> None:
    raise ValueError("intentional failure")


@app.task(time_limit=1, shared=False)
def hang(tenant: str) -> None:
    time.sleep(60)
