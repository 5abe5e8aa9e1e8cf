"""A project whose worker asks for stock workers for longer than it takes to stop."""

from __future__ import annotations

from celery_strategies.worker.checks import server
from tests.support.project import app

__all__ = ["app"]

server.POLL_TIMEOUT = 3
