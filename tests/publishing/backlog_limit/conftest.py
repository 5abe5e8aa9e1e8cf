"""An app in which a tenant may have three jobs waiting in each queue."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
from celery import Celery

from celery_strategies import BacklogFullError, Client
from tests.publishing.backlog_limit.project import add_tasks
from tests.support.project import LOG
from tests.support.redis_server import RedisServer


@pytest.fixture
def app(app: Celery, redis: RedisServer) -> Celery:
    app.conf.strategies_fair_share = "tests.publishing.backlog_limit.project:get_tenant"
    app.conf.strategies_max_backlog = 3
    app.conf.task_routes = {"row*": {"queue": "rows"}}
    add_tasks(app, lambda entry: redis.client.rpush(LOG, entry))
    return app


@pytest.fixture
def fill(app: Celery) -> Callable[..., int]:
    """Publish rows of a tenant until one is refused, and return how many were accepted: ``fill("acme")``."""

    def fill(account: str, *arguments: object, most: int = 500, **options: object) -> int:
        for accepted in range(most):
            try:
                app.tasks["row"].apply_async([account, *arguments], **options)
            except BacklogFullError:
                return accepted
        return most

    return fill


@pytest.fixture
def count(app: Celery) -> Iterator[Callable[..., int]]:
    """Return how many jobs wait in a queue: ``count("rows")``, or ``count("rows", "acme")``."""
    with Client(app) as client:
        yield lambda *arguments: client.get_backlog(*arguments).total
