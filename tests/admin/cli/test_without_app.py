"""What ``celery -b URL strategies`` can do without the app, as docs/reference/commands.md says."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable

import pytest

from celery_strategies import Client
from tests.support.worker import PYTHONPATH

pytestmark = pytest.mark.slow


@pytest.fixture
def run(redis, tmp_path) -> Callable[..., str]:
    """Run a command in an empty directory, and return its output. *options* are Celery's."""

    def run(line: str, exit_code: int = 0, options: str = "") -> str:
        result = subprocess.run(
            f"{sys.executable} -m celery -b {redis.url} {options} strategies {line}".split(),
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": PYTHONPATH},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
            text=True,
        )
        assert result.returncode == exit_code, result.stdout
        return result.stdout

    return run


def test_queues_are_read_and_controlled(run, send, make_worker):
    worker = make_worker(strategies_fair_share=True)
    send("a", tenant="acme")
    worker.step()
    send("b", tenant="acme", task_id="waiting")
    send("c", tenant="acme")
    assert json.loads(run("status --json"))["queues"]["jobs"]["waiting"] == 2
    run("tasks")
    assert "acme" in run("tenants --queue jobs")
    assert "waiting" in run("jobs list")
    run("pause --task work")
    run("resume --task work")
    run("pause --queue jobs")
    assert "paused" in run("explain waiting")
    run("resume --queue jobs")
    run("set-weight --queue jobs --tenant acme --to 2")
    run("set-limit --queue jobs --tenant acme --to 1")
    assert "acme" in run("limits")
    run("retention")
    assert "resume" in run("audit-log")
    assert run("repair") == "Nothing to repair.\n"


def test_a_task_that_redis_does_not_know_is_refused(run):
    assert "unknown task work" in run("pause --task work", 1)


@pytest.mark.parametrize("operation", ["cancel", "retry"])
def test_an_operation_that_must_tell_the_result_backend_is_refused(run, app, send, operation):
    send("a", task_id="waiting")
    assert "add -A" in run(f"jobs {operation} waiting --force", 1)
    assert Client(app).get_snapshot().queues["jobs"].counts.backlog == 1


def test_doctor_takes_celerys_defaults_for_the_settings(run, make_worker):
    make_worker(strategies_limits={"queues": {"jobs": {"rate": "3/s"}}})
    assert "different strategies_limits" in run("doctor")


def test_transport_options_come_from_a_configuration_module(run, app, send, tmp_path):
    app.conf.broker_transport_options = options = {"global_keyprefix": "shop:"}
    send("a")
    assert "jobs" not in json.loads(run("status --json"))["queues"]
    (tmp_path / "broker.py").write_text(f"broker_transport_options = {options}")
    status = json.loads(run("status --json", options="--config broker"))
    assert status["queues"]["jobs"]["waiting"] == 1


@pytest.mark.parametrize(
    ("line", "destination"),
    [
        ("rollback", "jobs:4"),
        ("jobs run-now a --force", "jobs:4"),
        ("jobs move a --to other --create --force", "other:4"),
    ],
)
def test_no_job_is_written_to_a_list_that_no_worker_reads(
    run, app, send, make_worker, redis, tmp_path, line, destination
):
    app.conf.broker_transport_options = options = {"sep": ":", "priority_steps": [0, 4]}
    send("a", task_id="a", priority=4, countdown=600)
    worker = make_worker()
    worker.drain()
    worker.stop()
    assert "add -A or --config" in run(line, 1, options=f"--result-backend {redis.url}")
    (tmp_path / "broker.py").write_text(f"broker_transport_options = {options}")
    run(line, options="--config broker")
    assert redis.client.llen(destination) == 1


@pytest.mark.parametrize("line", ["jobs retry a --force", "web"])
def test_the_other_commands_that_queue_jobs_are_refused_too(run, redis, line):
    assert "add -A or --config" in run(line, 1, options=f"--result-backend {redis.url}")


def test_an_app_that_is_named_needs_no_tasks_or_settings(run, send, tmp_path):
    (tmp_path / "small.py").write_text("from celery import Celery\napp = Celery('small')")
    send("a", task_id="a")
    assert "1 job cancelled" in run("jobs cancel a --queue jobs --force", options="-A small")
