"""The dashboard: a WSGI application on top of :mod:`celery_strategies.admin`.

Start with ``app.py``, and then ``views``. Logic that a command could also use belongs in the rest of ``admin``. Pages
are rendered on the server from ``templates``.

``static/vendor`` holds unchanged files from npm, so there is no build step: Bootstrap 5.3.9, htmx 2.0.11,
Idiomorph 0.8.0 and uPlot 1.6.32.
"""

from celery_strategies.errors import describe_missing_extra

try:
    from celery_strategies.admin.web import auth
    from celery_strategies.admin.web.app import create_app
except ModuleNotFoundError as error:
    raise ImportError(f"the dashboard {describe_missing_extra('web')}") from error

__all__ = ["auth", "create_app"]
