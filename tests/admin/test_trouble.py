"""A command answers, or says in one line why it cannot, within seconds."""

from __future__ import annotations

import signal
import time

import pytest


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("amqp://localhost", "celery-strategies reads from Redis only"),
        ("redis://127.0.0.1:1/0", "Redis does not answer: Error 111 connecting to 127.0.0.1:1"),
        ("redis://127.0.0.1/jobs", "Redis does not answer: Database is int between"),
    ],
)
def test_a_broker_that_cannot_be_used_is_one_line(command, app, url, why):
    app.conf.broker_url = url
    said = command("status", exit_code=1)
    assert said.startswith(f"Error: {why}")
    assert said.count("\n") == 1


def test_nothing_hangs_beside_a_frozen_redis(command, app, start_redis):
    server = start_redis()
    app.conf.update(broker_url=server.url, broker_transport_options={"socket_timeout": 1})
    server.process.send_signal(signal.SIGSTOP)
    start = time.monotonic()
    for line in ("status", "doctor"):
        assert "Timeout" in command(line, exit_code=1)
    assert time.monotonic() - start < 30


def test_names_cannot_order_a_terminal_about(command, app):
    app.send_task("t", queue="jobs\x1b[2J")
    assert "\x1b" not in command("status")
