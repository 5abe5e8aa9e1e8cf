"""Authenticators for the dashboard. Each one denies access when in doubt."""

from __future__ import annotations

import getpass
import hmac
import re
from collections.abc import Callable, Iterable
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network

from flask import Request
from werkzeug.datastructures import WWWAuthenticate
from werkzeug.exceptions import Forbidden, Unauthorized

from celery_strategies.errors import ImproperlyConfigured, invalid_setting

#: A function that returns the user name for the audit log. Anything but a non-empty string rejects the request.
type Authenticator = Callable[[Request], str | None]

ANONYMOUS_USER = "anonymous"
LOOPBACK_NETWORKS = ("127.0.0.0/8", "::1")
_LOOPBACK_HOST = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:\d+)?")
_HOST_NAME = re.compile(r"[\w.-]+")
_PROXY_HEADER = re.compile(r"forwarded|via|x-real-ip|x-forwarded-.*", re.IGNORECASE)


def local(request: Request) -> str | None:
    """Accept only direct requests from this machine.

    The peer must be a loopback address, and ``Host`` must name one, which prevents DNS rebinding. Requests that show
    signs of a reverse proxy are rejected. Not every proxy can be detected, so never use this behind one.

    Args:
        request: The request to check.

    Returns:
        The name of the user who runs the dashboard, or None to reject the request.
    """
    if (
        not _is_peer_in(request, map(ip_network, LOOPBACK_NETWORKS))
        or not _LOOPBACK_HOST.fullmatch(request.headers.get("Host", ""))
        or _is_proxied(request)
    ):
        return None
    try:
        return getpass.getuser()
    except KeyError, OSError:  # In a container, the user id may have no name.
        return ANONYMOUS_USER


def password(secret: str) -> Authenticator:
    """Require HTTP Basic authentication with one shared password.

    Args:
        secret: The password. Browsers send it unencrypted, so serve the dashboard over HTTPS.

    Returns:
        An authenticator that accepts any user name with this password.

    Raises:
        ImproperlyConfigured: The password is empty or blank.

    Example:
        ```python
        create_app(app, authenticator=auth.password(os.environ["DASHBOARD_PASSWORD"]))
        ```
    """
    _require_text(secret, "the dashboard password")

    def authenticate(request: Request) -> str:
        credentials = request.authorization
        if (
            credentials is None
            or credentials.type != "basic"
            or not hmac.compare_digest((credentials.password or "").encode(), secret.encode())
        ):
            challenge = WWWAuthenticate("basic", {"realm": "celery strategies"})
            raise Unauthorized("The password is wrong or missing.", www_authenticate=challenge)
        return credentials.username or ANONYMOUS_USER

    return authenticate


def proxy_header(
    name: str, trusted_proxies: Iterable[str] = LOOPBACK_NETWORKS, allowed_hosts: Iterable[str] = ()
) -> Authenticator:
    """Trust the user name that an authenticating reverse proxy passes in a header.

    Args:
        name: The header. The proxy must overwrite any value that a client sends.
        trusted_proxies: The IP addresses or networks of the proxy, compared with ``REMOTE_ADDR``.
        allowed_hosts: The names that the proxy passes in ``Host``, without a port. ``localhost`` and IP addresses are
            always allowed. Through any other name, a web page could make a browser on a trusted machine send the header
            (DNS rebinding).

    Returns:
        An authenticator that rejects requests from other peers or for other hosts, and requests without the header.

    Raises:
        ImproperlyConfigured: The header name is empty, or an address or a host is invalid.

    Example:
        ```python
        authenticator = auth.proxy_header("X-Forwarded-User", ["10.0.0.7"], ["jobs.example.com"])
        create_app(app, authenticator=authenticator)
        ```
    """
    _require_text(name, "the name of the user header")
    try:
        networks = [ip_network(proxy) for proxy in trusted_proxies]
    except ValueError as error:
        raise ImproperlyConfigured(f"invalid trusted proxy: {error}") from None
    hosts = {"localhost", *(host.lower() for host in allowed_hosts)}
    if isinstance(allowed_hosts, str) or not all(map(_HOST_NAME.fullmatch, hosts)):
        rule = "must be a list of host names, without a scheme, a port or a wildcard"
        raise invalid_setting("allowed hosts", allowed_hosts, rule)

    def authenticate(request: Request) -> str | None:
        if not _is_peer_in(request, networks):
            return None
        host = re.sub(r":\d+$", "", request.headers.get("Host", "")).lower()
        if host not in hosts and not _is_ip_address(host):
            raise Forbidden("This host is not allowed. Name it in --allowed-host or allowed_hosts.")
        return request.headers.get(name)

    return authenticate


def _is_ip_address(host: str) -> bool:
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def _is_peer_in(request: Request, networks: Iterable[IPv4Network | IPv6Network]) -> bool:
    """Return whether the peer has an IP address in one of the networks. A Unix socket peer has none."""
    try:
        peer = ip_address(request.remote_addr or "")
    except ValueError:
        return False
    if isinstance(peer, IPv6Address) and peer.ipv4_mapped:
        peer = peer.ipv4_mapped
    return any(peer in network for network in networks)


def _is_proxied(request: Request) -> bool:
    """Return whether a request shows signs of having passed through a reverse proxy."""
    # A bare nginx proxy_pass adds no header, but has traditionally used HTTP/1.0, which no browser does.
    if request.environ.get("SERVER_PROTOCOL") == "HTTP/1.0":
        return True
    return any(_PROXY_HEADER.fullmatch(name) for name, _ in request.headers)


def _require_text(value: object, description: str) -> None:
    """Raise ImproperlyConfigured for a missing or blank value, such as an unset environment variable."""
    if not isinstance(value, str) or not value.strip():
        raise ImproperlyConfigured(f"{description} must be a non-empty string")
