"""The application factory: routing, authorization, security headers and error responses."""

from __future__ import annotations

from celery import Celery
from flask import Flask, Response, abort, g, request
from flask.typing import ResponseReturnValue
from werkzeug.exceptions import HTTPException

from celery_strategies.admin import JobNotFoundError
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.web import auth
from celery_strategies.web.api import Api
from celery_strategies.web.history import History

#: Forbid third-party resources, inline scripts, framing and caching.
SECURITY_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
    " connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


def create_app(
    app: Celery,
    *,
    authenticator: auth.Authenticator,
    history_path: str = "strategies-web.db",
    read_only: bool = False,
    show_arguments: bool = False,
) -> Flask:
    """Create the dashboard for a Celery app.

    Args:
        app: The Celery app whose broker the dashboard shows.
        authenticator: Called with every request. Returns the user name, or None to reject the request.
        history_path: The SQLite file for the charts and the audit log. It is created if missing.
        read_only: Reject all actions that change queues.
        show_arguments: Show task arguments, which may contain sensitive data.

    Returns:
        A WSGI application that can be mounted under any path.

    Raises:
        ImproperlyConfigured: The authenticator is not callable.
        StrategiesError: The history file cannot be opened.

    Example:
        ```python
        dashboard = create_app(app, authenticator=auth.password(os.environ["DASHBOARD_PASSWORD"]))
        ```
    """
    if not callable(authenticator):
        raise ImproperlyConfigured("authenticator must be a function, such as auth.password(...)")
    dashboard = Flask(__name__)
    api = Api(app, History(history_path), read_only, show_arguments)
    dashboard.extensions["sampler"] = api.sampler
    dashboard.before_request(lambda: _authorize_request(authenticator, read_only))
    dashboard.after_request(_add_security_headers)
    dashboard.register_error_handler(Exception, _build_error_response)
    dashboard.add_url_rule("/", "index", lambda: dashboard.send_static_file("index.html"))
    dashboard.get("/api/overview")(api.get_overview)
    dashboard.get("/api/tenants")(api.list_tenants)
    dashboard.get("/api/jobs")(api.list_jobs)
    dashboard.get("/api/history")(api.get_history)
    dashboard.get("/api/job")(api.get_job)
    dashboard.get("/api/dead-letters")(api.list_dead_letters)
    dashboard.get("/api/audit-log")(api.get_audit_log)
    dashboard.post("/api/control")(api.control)
    return dashboard


def _authorize_request(authenticator: auth.Authenticator, read_only: bool) -> None:
    """Store the user name in ``g.user``, or abort if the current request is not allowed."""
    site = request.headers.get("Sec-Fetch-Site", "none")
    if site not in ("same-origin", "none") and request.endpoint not in ("index", "static"):
        abort(403, "Cross-site requests are not allowed.")
    g.user = authenticator(request)
    # A custom authenticator may return False, "" or an anonymous user object for a visitor who is not logged in.
    if not isinstance(g.user, str) or not g.user:
        abort(403, "Access denied.")
    if request.method not in ("GET", "HEAD", "OPTIONS"):
        if read_only:
            abort(403, "The dashboard is read-only.")
        # CSRF protection: a cross-site form can set neither this content type nor a custom header.
        if not request.is_json or "X-Strategies" not in request.headers:
            abort(403, "Changes require a JSON body and the X-Strategies header.")


def _add_security_headers(response: Response) -> Response:
    """Add the headers that restrict what a browser may do with a response."""
    response.headers.update(SECURITY_HEADERS)
    return response


def _build_error_response(error: Exception) -> ResponseReturnValue:
    """Convert an expected error to a JSON response, and re-raise any other."""
    if isinstance(error, HTTPException):
        # Keep WWW-Authenticate, which makes the browser prompt for the password.
        headers = [(name, value) for name, value in error.get_headers() if name != "Content-Type"]
        return {"error": error.description}, error.code or 500, headers
    if isinstance(error, (StrategiesError, ImproperlyConfigured, KeyError, ValueError)):
        return {"error": str(error)}, 404 if isinstance(error, JobNotFoundError) else 400
    raise error
