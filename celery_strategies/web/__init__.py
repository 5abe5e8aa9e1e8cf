"""The dashboard: a WSGI application on top of :mod:`celery_strategies.admin`.

Logic that a command could also use belongs in ``admin``. Presentation belongs in ``static``, which has no build step.
"""

from __future__ import annotations

from celery_strategies.web import auth
from celery_strategies.web.app import create_app

__all__ = ["auth", "create_app"]
