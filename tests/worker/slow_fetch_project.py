"""A project whose slots stall between choosing their queues and fetching, for as long as a file exists."""

from __future__ import annotations

from pathlib import Path

from celery_strategies.broker.store import Store
from tests.support.project import app, write  # noqa: F401
from tests.support.waiting import wait_until


def fetch_late(*args, fetch=Store.fetch, **kwargs):
    if Path("stall").exists():
        write("stalled")
        wait_until(lambda: not Path("stall").exists())
    return fetch(*args, **kwargs)


Store.fetch = fetch_late  # type: ignore[method-assign]
