"""pretix, installed unchanged, sends its own mails and webhooks. A settings module on top of its own configures us."""

from __future__ import annotations

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import STARTUP_TIMEOUT

IN_ORDER = "webhook festival festival festival festival club club"
INTERLEAVED = "webhook festival club festival club festival festival"


@pytest.fixture
def webhook_url(redis):
    """Serve a receiver of webhooks, which records each call in the journal."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            redis.client.rpush("journal", "webhook")
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("pool", "fair_share", "expected"),
    [("solo", False, IN_ORDER), ("strategies", False, IN_ORDER), ("strategies", True, INTERLEAVED)],
    ids=["stock", "stock order", "fair share"],
)
def test_an_urgent_webhook_goes_before_the_mails_of_two_organizers(
    redis, start_program, webhook_url, tmp_path, pool, fair_share, expected
):
    env = {
        **os.environ,
        "DATA_DIR": str(tmp_path),
        "DJANGO_SETTINGS_MODULE": "pretix_settings",
        "FAIR_SHARE": str(int(fair_share)),
        "PRETIX_CELERY_BACKEND": redis.url,
        "PRETIX_CELERY_BROKER": redis.url,
        "PYTHONPATH": str(Path(__file__).with_name("pretix_project")),
    }
    assert (
        wait_for_exit(start_program("pretix_shop", webhook_url, env=env), 2 * STARTUP_TIMEOUT) == 0
    )
    command = f"celery -A pretix.celery_app worker -P {pool} -c 1 --without-mingle"
    start_program(*command.split(), env=env)
    wait_until(
        lambda: redis.client.llen("journal") == 7, "pretix has run its jobs", STARTUP_TIMEOUT
    )
    assert " ".join(redis.client.lrange("journal", 0, -1)) == expected
