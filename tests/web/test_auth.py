"""Authentication and cross-site request protection."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterator
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

import pytest

from tests.support.waiting import wait_until

PAUSE = {"action": "pause", "queue": "jobs"}
CSRF_HEADERS = {"Content_Type": "application/json", "X_Strategies": "dashboard"}


def send_request(
    dashboard, path: str = "api/overview", body: object = None, **headers: str
) -> tuple[int, str]:
    """Send a request without a browser, and return the response's status and body."""
    connection = HTTPConnection(dashboard.address.split("/")[2], timeout=20)
    names = {name.replace("_", "-"): value for name, value in headers.items()}
    data = None if body is None else json.dumps(body)
    connection.request("POST" if data else "GET", f"/{path}", data, names)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, text


def build_basic_auth(name: str, password: str) -> str:
    return f"Basic {b64encode(f'{name}:{password}'.encode()).decode()}"


@pytest.fixture
def attacker(dashboard) -> Iterator[str]:
    """The page of another origin, which tries all ways to pause a queue."""
    page = f"""<form method=post enctype=text/plain target=frame action="{dashboard.address}api/control">
        <input name='{{"action":"pause","queue":"jobs","a":"' value='"}}'></form><iframe name=frame></iframe>
        <iframe src="{dashboard.address}"></iframe><script>
        const body = '{json.dumps(PAUSE)}', url = "{dashboard.address}api/control", method = "POST";
        document.forms[0].submit();
        Promise.allSettled([
          fetch(url, {{method, body, mode: "no-cors"}}),
          fetch(url, {{method, body, headers: {{"Content-Type": "application/json", "X-Strategies": "page"}}}}),
          fetch("{dashboard.address}api/overview").then((answer) => answer.text()),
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


def test_another_site_can_neither_read_nor_change_anything(attacker, dashboard, browser, send):
    send("a")
    before = send_request(dashboard, "api/audit-log")
    browser.get(attacker)
    wait_until(lambda: "rejected" in browser.title)
    assert (
        browser.title == "fulfilled rejected rejected"
    )  # The no-cors request is sent, but its response is opaque.
    assert send_request(dashboard, "api/audit-log") == before
    browser.get("about:blank")
    browser.get_log("browser")


def test_changes_require_a_same_origin_json_request(dashboard, send):
    send("a")
    wait_until(
        lambda: '"name":"jobs"' in send_request(dashboard)[1].replace(" ", ""),
        "the queue is sampled",
    )
    assert send_request(dashboard, "api/control", PAUSE)[0] == 403
    assert send_request(dashboard, "api/control", PAUSE, Content_Type="application/json")[0] == 403
    assert (
        send_request(dashboard, "api/control", PAUSE, **CSRF_HEADERS, Sec_Fetch_Site="cross-site")[
            0
        ]
        == 403
    )
    assert send_request(dashboard, "api/control", PAUSE, **CSRF_HEADERS)[0] == 200


def test_local_access_rejects_other_host_names(dashboard):
    assert send_request(dashboard, Host="localhost:1")[0] == 200
    assert send_request(dashboard, Host="evil.example")[0] == 403
    assert send_request(dashboard, Host="evil.example:80")[0] == 403


def test_read_only_mode_rejects_changes(start_dashboard, send, open_page):
    send("a")
    dashboard = start_dashboard("--read-only")
    assert json.loads(send_request(dashboard)[1])["read_only"]
    assert send_request(dashboard, "api/control", PAUSE, **CSRF_HEADERS) == (
        403,
        '{"error":"The dashboard is read-only."}\n',
    )
    page = open_page(dashboard.address)
    page.open()
    assert "Pause" not in page.wait_for_text("1 job waiting.*").group().replace("Paused", "")


def test_remote_access_requires_the_password(start_dashboard, send, open_page):
    send("a")
    dashboard = start_dashboard(env={"CELERY_WEB_PASSWORD": "secret"})
    assert send_request(dashboard)[0] == 401
    assert send_request(dashboard, Authorization=build_basic_auth("ann", "wrong"))[0] == 401
    assert (
        send_request(
            dashboard,
            "api/control",
            PAUSE,
            **CSRF_HEADERS,
            Authorization=build_basic_auth("ann", "secret"),
        )[0]
        == 200
    )
    changes = json.loads(
        send_request(dashboard, "api/audit-log", Authorization=build_basic_auth("ann", "secret"))[1]
    )["rows"]
    assert [(entry["user"], entry["action"], entry["queue"]) for entry in changes] == [
        ("ann", "pause", "jobs")
    ]
    page = open_page(dashboard.address.replace("//", "//ann:secret@"))
    page.open()
    page.wait_for_text("queue jobs .* paused indefinitely")


def test_a_proxy_header_identifies_the_user(start_dashboard):
    dashboard = start_dashboard("--user-header", "X-Forwarded-User")
    assert send_request(dashboard)[0] == 403
    assert send_request(dashboard, X_Forwarded_User="ann", Host="queues.example")[0] == 200


def test_listening_publicly_requires_authentication(command):
    output = command("web --host 0.0.0.0", exit_code=1)
    assert output.startswith(
        "Error: 0.0.0.0 accepts remote connections: set a password in CELERY_WEB_PASSWORD"
    )


def test_a_password_allows_listening_publicly(command, monkeypatch, tmp_path):
    monkeypatch.setenv("CELERY_WEB_PASSWORD", "secret")
    # Tests must not open a public port, so the invalid history path stops the command after the access check.
    output = command(f"web --host 0.0.0.0 --history {tmp_path}", exit_code=1)
    assert output.startswith("Error: cannot open the history file")


def test_the_dashboard_can_be_mounted_under_a_path(open_page, start_dashboard):
    dashboard = start_dashboard(command=("-m", "tests.web.mounted"))
    page = open_page(f"{dashboard.address}queues")
    page.open()
    page.wait_for_text("0 jobs waiting")
