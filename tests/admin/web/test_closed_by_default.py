"""A missing or mistaken authentication setup denies access instead of granting it."""

from __future__ import annotations

import pytest

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.web import auth, create_app
from celery_strategies.errors import ImproperlyConfigured
from tests.admin.web.test_auth import send_request

PAUSE = {"action": "pause", "queue": "jobs"}
REMOTE_PEER = {"REMOTE_ADDR": "203.0.113.9"}
USER_HEADER = {"X-User": "ann"}


def get_status(client, **options) -> int:
    """Requests come from 127.0.0.1 with ``Host: localhost`` by default."""
    return client.http.get("/audit-log", **options).status_code


def test_an_authenticator_is_required(app, tmp_path, build_client):
    with pytest.raises(TypeError, match="authenticator"):
        create_app(app)
    with pytest.raises(ImproperlyConfigured, match="authenticator"):
        build_client(None)


@pytest.mark.parametrize(
    ("authenticator", "status"),
    [(auth.local, 403), (auth.password("secret"), 401), (auth.proxy_header("X-User"), 403)],
    ids=["local", "password", "proxy_header"],
)
def test_every_route_rejects_a_remote_peer_with_forged_headers(
    app, store, build_client, authenticator, status
):
    client = build_client(authenticator).http
    headers = {"Host": "localhost", "X-Strategies": "1", "Authorization": "Bearer x", **USER_HEADER}
    for rule in client.application.url_map.iter_rules():
        path = rule.rule.replace("<path:filename>", "dashboard.js")
        for method in rule.methods:
            with client.open(
                path, method=method, headers=headers, query_string=PAUSE, environ_base=REMOTE_PEER
            ) as response:
                assert response.status_code == status, (method, path)
    assert collect_snapshot(app, store).get_queue("jobs").limit.paused_until is None


@pytest.mark.parametrize(
    ("peer", "status"),
    [
        ("127.0.0.1", 200),
        ("::1", 200),
        ("::ffff:127.0.0.1", 200),
        ("::ffff:10.0.0.1", 403),
        ("", 403),
    ],
)
def test_local_access_requires_a_loopback_peer(build_client, peer, status):
    assert get_status(build_client(auth.local), environ_base={"REMOTE_ADDR": peer}) == status


def test_local_access_rejects_a_reverse_proxy_on_the_same_host(dashboard):
    """Uses the real server, because Waitress removes some of these headers by default."""
    assert send_request(dashboard, "audit-log")[0] == 200
    for header in ("Forwarded", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP", "Via"):
        assert send_request(dashboard, "audit-log", **{header: "127.0.0.1"})[0] == 403, header


def test_local_access_rejects_the_http_version_of_a_bare_proxy(build_client):
    environ = {"SERVER_PROTOCOL": "HTTP/1.0"}
    assert get_status(build_client(auth.local), environ_overrides=environ) == 403


@pytest.mark.parametrize("build", [auth.password, auth.proxy_header])
@pytest.mark.parametrize("value", ["", " \n", None])
def test_an_empty_password_or_header_name_is_refused(build, value):
    with pytest.raises(ImproperlyConfigured, match="non-empty"):
        build(value)


@pytest.mark.parametrize("result", [None, False, "", object()])
def test_only_a_user_name_grants_access(build_client, result):
    assert get_status(build_client(lambda request: result)) == 403


def test_the_user_header_is_accepted_only_from_trusted_proxies(build_client):
    client = build_client(auth.proxy_header("X-User", ["203.0.113.0/24"]))
    assert get_status(client, headers=USER_HEADER, environ_base=REMOTE_PEER) == 200
    assert get_status(client, headers=USER_HEADER) == 403


@pytest.mark.parametrize(
    ("password", "options", "error"),
    [
        ("", "", "CELERY_WEB_PASSWORD is empty"),
        ("secret", "--user-header X-User", "not both"),
        (None, "--user-header ''", "non-empty"),
        (None, "--trusted-proxy 10.0.0.1", "requires --user-header"),
        (None, "--user-header X-User --trusted-proxy nginx", "invalid trusted proxy"),
        (None, "--allowed-host jobs.example.com", "requires --user-header"),
        (None, "--user-header X-User --allowed-host https://a.example", "without a scheme"),
    ],
)
def test_the_command_refuses_an_ambiguous_setup(
    command, monkeypatch, tmp_path, password, options, error
):
    if password is not None:
        monkeypatch.setenv("CELERY_WEB_PASSWORD", password)
    monkeypatch.delattr("waitress.create_server")  # A wrongly accepted setup must start no server.
    assert error in command(f"web {options}", exit_code=1)


@pytest.mark.parametrize(
    ("host", "status"),
    [
        ("Jobs.example.com:8443", 200),
        ("localhost:8555", 200),
        ("10.0.0.2:8555", 200),
        ("[::1]", 200),
        ("evil.example:8555", 403),
        ("127.0.0.1.evil.example", 403),
        ("jobs.example.com.evil.example", 403),
    ],
)
def test_the_user_header_is_accepted_only_for_allowed_hosts(build_client, host, status):
    client = build_client(auth.proxy_header("X-User", allowed_hosts=["jobs.example.com"]))
    assert get_status(client, headers={"Host": host, **USER_HEADER}) == status


def test_a_failed_login_is_logged_without_its_password(build_client, caplog):
    client = build_client(auth.password("secret"))
    assert (get_status(client), get_status(client, auth=("ann", "secret"))) == (401, 200)
    assert not caplog.messages
    get_status(client, auth=("ann", "guess"), environ_base=REMOTE_PEER)
    get_status(build_client(auth.local), environ_base=REMOTE_PEER)
    assert caplog.text.count("Failed login from 203.0.113.9") == 2
    assert "guess" not in caplog.text
