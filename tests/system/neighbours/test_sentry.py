"""Sentry's SDK in a worker, sending to a local stand-in for its server."""

from __future__ import annotations

import gzip
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from tests.support.waiting import wait_until

#: Seconds that the server takes to answer, as a remote one would.
LATENCY = 0.1


class EnvelopeHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        assert self.headers["Content-Encoding"] == "gzip"
        items = map(json.loads, gzip.decompress(body).splitlines())
        self.server.errors += [item for item in items if "exception" in item]
        time.sleep(LATENCY)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        """Log nothing, because a request may outlast the output capture of its test."""


@pytest.fixture
def sentry():
    """The server. Its ``errors`` are the events with an exception that it has received."""
    with ThreadingHTTPServer(("127.0.0.1", 0), EnvelopeHandler) as server:
        server.errors = []
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def start(start_worker, sentry):
    """Start a worker that sets up Sentry on import, or on the signal *init*."""

    def start(*options, init="", **kwargs):
        env = {"SENTRY_DSN": f"http://key@127.0.0.1:{sentry.server_port}/1", "SENTRY_INIT": init}
        return start_worker(
            "jobs", *options, project="tests.system.neighbours.projects.sentry", env=env, **kwargs
        )

    return start


@pytest.fixture
def check_errors(app, sentry):
    """Run three failing jobs of each task, and check that each has one event, with its own id and tag."""

    def summarize(event):
        error, tags = event["exception"]["values"][-1], event.get("tags", {})
        return (
            error["value"],
            error["mechanism"]["type"],
            tags.get("celery_task_id"),
            tags.get("job"),
        )

    def check(*tasks):
        sentry.errors.clear()
        jobs = [(task, f"{task}-{number}") for task in tasks for number in range(3)]
        expected = [(name, "celery", app.send_task(task, [name]).id, name) for task, name in jobs]
        wait_until(lambda: len(sentry.errors) >= len(expected), "all errors have arrived")
        assert sorted(map(summarize, sentry.errors)) == sorted(expected)

    return check


@pytest.mark.parametrize("stock", [True, False], ids=["stock", "strategies"])
@pytest.mark.parametrize("options", [(), ("--max-tasks-per-child=1",)], ids=["kept", "replaced"])
def test_the_error_of_every_failed_job_arrives(start, check_errors, stock, options):
    start(*options, stock=stock)
    check_errors("fail_sync")


@pytest.mark.parametrize(
    ("pool", "init"), [("prefork", "celeryd_init"), ("asyncio", "worker_init"), ("solo", "")]
)
def test_the_error_of_an_async_task_arrives_wherever_sentry_is_set_up(
    start, check_errors, pool, init
):
    start(pool=pool, init=init, slots=1 if pool == "solo" else 2)
    check_errors("fail_sync", "fail_async")


def test_installing_the_package_does_not_hide_the_errors_of_a_stock_worker(start, check_errors):
    start(pool="threads", init="worker_init", stock=True)
    check_errors("fail_sync")


def test_errors_arrive_once_after_task_events_are_toggled(app, start, check_errors):
    start()
    for toggle in (app.control.enable_events, app.control.disable_events):
        assert toggle(reply=True, limit=1, timeout=20)
        check_errors("fail_sync", "fail_async")


@pytest.mark.parametrize("init", ["", "celeryd_init"])
def test_a_yield_is_neither_an_error_nor_a_failed_trace(app, start, sentry, init):
    start(slots=1, init=init)
    assert app.send_task("long", priority=9).get(30) == ["ok", "ok"]
    app.send_task("fail_sync", ["later"])
    wait_until(lambda: sentry.errors, "an error has arrived")
    assert [each["exception"]["values"][-1]["value"] for each in sentry.errors] == ["later"]
