"""Commands fail quickly, with a one-line error."""

from __future__ import annotations

import shlex
import signal

import click
import pytest

from celery_strategies.admin.cli import servers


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


def test_an_error_cleans_names_and_quotes_them_in_its_command(command, make_worker):
    make_worker(strategies_fair_share=True)
    tenant = shlex.quote("x';touch hit;'\x07")
    command(f"pause --tenant {tenant}")
    error = command(f"resume --queue jobs --tenant {tenant}", exit_code=1)
    assert "\x07" not in error
    assert shlex.split(error.split("`")[1])[2:] == ["resume", "--tenant", "x';touch hit;'?"]
    assert "\x07" not in command(f"pause --queue {tenant}", exit_code=1)


def test_the_command_in_an_error_names_the_app(command, make_worker, monkeypatch):
    monkeypatch.setattr("celery_strategies.admin.cli.output.get_app_option", lambda: "proj")
    make_worker(strategies_fair_share=True)
    command("pause --tenant acme")
    error = command("resume --queue jobs --tenant acme", exit_code=1)
    assert error.split("`")[1].split()[:4] == ["celery", "-A", "proj", "strategies"]


@pytest.mark.parametrize(("server", "default"), [(servers.exporter, 9809), (servers.web, 8555)])
def test_a_server_ignores_the_variable_of_a_kubernetes_service(server, default, monkeypatch):
    def get_port(value):
        monkeypatch.setenv(f"CELERY_STRATEGIES_{server.name.upper()}_PORT", value)
        parent = click.Context(click.Group(), auto_envvar_prefix="CELERY_STRATEGIES")
        return server.make_context(server.name, [], parent).params["port"]

    assert get_port("tcp://10.0.0.1:80") == default
    assert get_port("8000") == 8000
