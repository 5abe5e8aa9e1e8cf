"""Authenticators for the dashboard."""

from __future__ import annotations

import getpass
import hmac
from collections.abc import Callable

from flask import Request
from werkzeug.datastructures import WWWAuthenticate
from werkzeug.exceptions import Unauthorized

#: A function that returns the user name for the audit log, or None to reject the request.
Authenticator = Callable[[Request], str | None]

ANONYMOUS_USER = "anonymous"


def local(request: Request) -> str | None:
    """Accept requests that are addressed to localhost. Checking ``Host`` prevents DNS rebinding."""
    name = request.host.rpartition(":")[0] if request.host[-1:].isdigit() else request.host
    if (name or request.host) not in ("localhost", "127.0.0.1", "[::1]"):
        return None
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # In a container, the user id may have no name.
        return ANONYMOUS_USER


def password(secret: str) -> Authenticator:
    """Build an authenticator for HTTP Basic authentication with one shared password."""

    def authenticate(request: Request) -> str | None:
        credentials = request.authorization
        given = (
            credentials.password if credentials and credentials.type == "basic" else None
        ) or ""
        if credentials is None or not hmac.compare_digest(given.encode(), secret.encode()):
            challenge = WWWAuthenticate("basic", {"realm": "celery strategies"})
            raise Unauthorized("The password is wrong or missing.", www_authenticate=challenge)
        return credentials.username or ANONYMOUS_USER

    return authenticate


def proxy_header(name: str) -> Authenticator:
    """Build an authenticator that trusts the user name which a reverse proxy passes in a header."""
    return lambda request: request.headers.get(name) or None
