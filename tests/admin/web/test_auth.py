"""Authentication and cross-site request protection."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Iterator
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from unittest.mock import Mock

import pytest

from celery_strategies.broker.operations.audit import iter_audit_log
from tests.support.waiting import wait_until

PAUSE = "control?action=pause&queue=jobs"
DELETE = "change-jobs?verb=delete&scope=all"
CSRF_HEADERS = {"X_Strategies": "1"}


def send_request(dashboard, path: str = "", method: str = "GET", **headers: str) -> tuple[int, str]:
    """Send a request without a browser, and return the response's status and body."""
    connection = HTTPConnection(dashboard.address.split("/")[2], timeout=20)
    names = {name.replace("_", "-"): value for name, value in headers.items()}
    connection.request(method, f"/{path}", headers=names)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, text


def build_basic_auth(name: str, password: str) -> str:
    return f"Basic {b64encode(f'{name}:{password}'.encode()).decode()}"


@pytest.fixture
def attacker(dashboard) -> Iterator[str]:
    """The page of another origin, which tries all ways to pause a queue."""
    page = f"""<form method=post target=frame action="{dashboard.address}{PAUSE}"></form><iframe name=frame></iframe>
        <iframe src="{dashboard.address}"></iframe><a href="{dashboard.address}job?id=gone">Job</a><script>
        const url = "{dashboard.address}{PAUSE}", method = "POST", headers = {{"X-Strategies": "1"}};
        document.forms[0].submit();
        Promise.allSettled([
          fetch(url, {{method, headers, mode: "no-cors"}}),
          fetch(url, {{method, headers}}),
          fetch("{dashboard.address}").then((answer) => answer.text()),
        ]).then((all) => document.title = all.map((one) => one.status).join(" "));
        </script>"""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write(page.encode())

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    Thread(target=server.serve_forever).start()
    yield f"http://localhost:{server.server_port}/"
    server.shutdown()
    server.server_close()


def test_another_site_can_link_to_a_job_but_neither_read_nor_change_anything(
    attacker, page, store, send
):
    send("a")
    page.browser.get(attacker)
    wait_until(lambda: "rejected" in page.browser.title)
    # The no-cors request is sent, but its response is opaque.
    assert page.browser.title == "fulfilled rejected rejected"
    page.click("Job")
    page.wait_for_text("Job not found")
    assert list(iter_audit_log(store)) == []
    page.browser.get_log("browser")


@pytest.mark.parametrize("path", [PAUSE, DELETE])
def test_changes_require_a_same_origin_post_with_a_custom_header(client, store, send, path):
    def post(headers: dict[str, str]) -> int:
        return client.http.post(f"/{path}", headers=headers).status_code

    send("a")
    assert client.get(path, headers={"X-Strategies": "1"}).status_code == 200
    assert post({}) == 403
    assert post({"Content-Type": "application/json"}) == 403
    for site in ("cross-site", "same-site"):
        assert post({"X-Strategies": "1", "Sec-Fetch-Site": site}) == 403
        assert (
            post({"X-Strategies": "1", "Sec-Fetch-Site": site, "Sec-Fetch-Dest": "document"}) == 403
        )
    assert list(iter_audit_log(store)) == []
    assert post({"X-Strategies": "1"}) == 200


@pytest.mark.parametrize("destination", ["empty", "iframe", "image", "script"])
def test_another_site_cannot_embed_a_page(client, destination):
    headers = {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": destination}
    assert client.get("jobs", headers=headers).status_code == 403


@pytest.mark.parametrize("path", ["", "missing", PAUSE])
def test_responses_forbid_inline_code_framing_and_caching(client, path):
    headers = client.get(path).headers
    policy = set(headers["Content-Security-Policy"].split("; "))
    assert policy >= {"default-src 'none'", "script-src 'self'", "style-src 'self'"}
    assert policy >= {"frame-ancestors 'none'", "form-action 'none'"}
    assert headers["Cache-Control"] == "no-store"


def test_local_access_rejects_other_host_names(dashboard):
    assert send_request(dashboard, Host="localhost:1")[0] == 200
    assert send_request(dashboard, Host="evil.example")[0] == 403
    assert send_request(dashboard, Host="evil.example:80")[0] == 403


def test_read_only_mode_rejects_changes_and_offers_none(start_dashboard, store, send):
    send("a")
    dashboard = start_dashboard("--read-only")
    for path in (PAUSE, DELETE):
        reply = send_request(dashboard, path, "POST", **CSRF_HEADERS)
        assert reply == (403, "The dashboard is read-only.")
    assert list(iter_audit_log(store)) == []
    for path in ("queues", "queue?name=jobs", "tenant?name=a", "jobs", "failures"):
        status, text = send_request(dashboard, path)
        assert (status, "Read-only" in text) == (200, True)
        assert "control?" not in text
        assert "change-jobs?" not in text


def test_remote_access_requires_the_password(start_dashboard, store, send, open_page):
    send("a")
    dashboard = start_dashboard(env={"CELERY_WEB_PASSWORD": "secret"})
    assert send_request(dashboard)[0] == 401
    assert send_request(dashboard, Authorization=build_basic_auth("ann", "wrong"))[0] == 401
    page = open_page(dashboard.address.replace("//", "//ann:secret@"))
    page.open("queues")
    page.click("Pause")
    page.click("Pause")
    page.wait_for_text("queue jobs is paused indefinitely")
    [entry] = iter_audit_log(store)
    assert (entry.user, entry.action, entry.details["queue"]) == ("ann", "pause", "jobs")


def test_a_proxy_header_identifies_the_user(start_dashboard):
    dashboard = start_dashboard(
        "--user-header", "X-Forwarded-User", "--allowed-host", "queues.example"
    )
    assert send_request(dashboard)[0] == 403
    assert send_request(dashboard, X_Forwarded_User="ann", Host="queues.example")[0] == 200


def test_listening_publicly_requires_authentication(command):
    output = command("web --host 0.0.0.0", exit_code=1)
    assert output.startswith(
        "Error: 0.0.0.0 accepts remote connections: set a password in CELERY_WEB_PASSWORD"
    )


def test_a_password_allows_listening_publicly(command, monkeypatch, tmp_path):
    monkeypatch.setenv("CELERY_WEB_PASSWORD", "secret")
    # Tests must not open a public port.
    monkeypatch.setattr("waitress.create_server", Mock())
    assert command("web --host 0.0.0.0").startswith("http://0.0.0.0:")


def test_the_dashboard_can_be_mounted_under_a_path(open_page, start_dashboard):
    dashboard = start_dashboard(command=("-m", "tests.admin.web.mounted"))
    page = open_page(f"{dashboard.address}queues")
    page.open()
    page.click("Queues")
    page.click("Pause")
    page.click("Pause")
    page.wait_for_text("jobs paused indefinitely")
