"""A WSGI application that mounts the dashboard under /queues."""

from __future__ import annotations

import sys

from waitress import create_server
from werkzeug.exceptions import NotFound
from werkzeug.middleware.dispatcher import DispatcherMiddleware

from celery_strategies.admin.web import auth, create_app
from tests.support.project import app

dashboard = create_app(app, authenticator=auth.local)
site = DispatcherMiddleware(NotFound(), {"/queues": dashboard})
server = create_server(site, host="127.0.0.1", port=int(sys.argv[2]))
print("http://", flush=True)  # Signals readiness, so the port must be open by now.
server.run()
