"""A WSGI application that mounts the dashboard under /queues."""

from __future__ import annotations

import sys

from waitress import serve
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from celery_strategies.web import create_app
from tests.support.project import app

print("http://", flush=True)
serve(
    DispatcherMiddleware(NotFound(), {"/queues": create_app(app)}),
    host="127.0.0.1",
    port=int(sys.argv[2]),
)
