"""The state that all requests to one dashboard share."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass, field
from threading import Lock

from celery import Celery
from flask import current_app, g

from celery_strategies.admin import Actor, Client, Snapshot
from celery_strategies.web.failures import FailureCache
from celery_strategies.web.history import History
from celery_strategies.web.sampler import Sampler
from celery_strategies.web.usage_history import UsageHistory

#: Seconds for which the reply to a change waits for a snapshot that shows the change.
REFRESH_TIMEOUT = 3


@dataclass(frozen=True)
class Dashboard:
    """The Celery app, and the caches of its broker's state."""

    app: Celery
    sampler: Sampler
    history: History
    usage: UsageHistory
    failures: FailureCache
    #: A search by id may read every message, so only one runs at a time.
    search_lock: Lock = field(default_factory=Lock)

    def open_client(self) -> closing[Client]:
        """Connect to the broker as the user of the current request."""
        return closing(Client(self.app, Actor(g.user, "dashboard")))

    def refresh(self) -> None:
        """Update the caches, so that the next page shows the effect of a change."""
        self.sampler.refresh(REFRESH_TIMEOUT)
        self.failures.expire()


def get_dashboard() -> Dashboard:
    """Return the dashboard that serves the current request."""
    return current_app.extensions["dashboard"]


def get_snapshot() -> Snapshot:
    """Return the cached snapshot, and let the page's layout show its time and whether it is stale."""
    sampler = get_dashboard().sampler
    g.snapshot, g.warning = sampler.get_snapshot(), sampler.get_warning()
    return g.snapshot
