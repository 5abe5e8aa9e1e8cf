"""Commands fail quickly, with a one-line error."""

from __future__ import annotations

import signal

import pytest


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("amqp://localhost", "celery-strategies supports Redis only"),
        ("redis://127.0.0.1:1/0", "Redis is unreachable: Error 111 connecting to 127.0.0.1:1"),
        ("redis://127.0.0.1/jobs", "Redis is unreachable: Database is int between"),
    ],
)
def test_an_unusable_broker_is_a_one_line_error(command, app, url, why):
    app.conf.broker_url = url
    output = command("status", exit_code=1)
    assert output.startswith(f"Error: {why}")
    assert output.count("\n") == 1


@pytest.mark.slow
def test_commands_time_out_on_a_frozen_redis(command, app, start_redis):
    server = start_redis()
    app.conf.update(broker_url=server.url, broker_transport_options={"socket_timeout": 0.1})
    server.process.send_signal(signal.SIGSTOP)
    for line in ("status", "doctor"):
        assert "Timeout" in command(line, exit_code=1)


def test_names_cannot_inject_terminal_escape_sequences(command, app):
    app.send_task("t", queue="jobs\x1b[2J")
    assert "\x1b" not in command("status")
