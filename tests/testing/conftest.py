"""The plugin's fixtures, with an app whose own Redis must never be reached."""

from __future__ import annotations

import gc
from collections.abc import Iterator

import pytest
from celery import Celery

# Imported, because the installed metadata may be older than the source. `tox -e build` checks the entry point.
from celery_strategies_plugins.fixtures import (  # noqa: F401
    _strategies_guard,
    _strategies_redis,
    strategies_worker,
)

UNREACHABLE = "redis://127.0.0.1:1/0"


@pytest.fixture
def app() -> Iterator[Celery]:
    with Celery("shop", broker=UNREACHABLE, backend=UNREACHABLE, set_as_current=False) as app:
        app.conf.strategies_fair_share = lambda job: job.argument("customer")
        yield app


@pytest.fixture
def strategies_app(app: Celery) -> Celery:
    return app


@pytest.fixture
def worker(strategies_worker):  # noqa: F811
    return strategies_worker


@pytest.fixture(autouse=True, scope="module")
def collect_garbage() -> Iterator[None]:
    """Report a connection that the plugin has left open here, and not in some later test."""
    yield
    gc.collect()
