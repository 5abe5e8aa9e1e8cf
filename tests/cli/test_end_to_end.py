"""Each command in its own process, against real workers."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import urllib.request

import pytest

from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import project_environment, wait_for_remote_control


@pytest.fixture
def fair_share(app):
    """Enable fair share for the app and its workers."""
    app.conf.strategies_fair_share = True
    return app


def test_a_noisy_tenant_can_be_found_and_stopped(fair_share, run_cli, send, start_worker, log):
    worker = start_worker("jobs", slots=2)
    send("a b c d", "jobs", "work", 600, tenant="whale")
    log.wait(2)
    output = run_cli("status")
    assert re.search(r"^jobs +2 +0 +0 +0 +2 +0 +1 ", output, re.MULTILINE), output
    assert re.search(
        rf"^{worker.name} .* 2 of 2 busy  prefork  priority  jobs$", output, re.MULTILINE
    )
    assert re.search(r"^whale +2 +0 +0 +2 +[\d.]+ m?s +1$", run_cli("tenants jobs"), re.MULTILINE)

    assert run_cli("pause jobs whale") == "tenant whale in jobs is paused indefinitely\n"
    assert run_cli("purge jobs whale --force") == "2 jobs deleted\n"
    assert run_cli("resume jobs whale") == "tenant whale in jobs resumed\n"
    assert run_cli("weight jobs whale 0.5") == "whale has weight 0.5 in jobs\n"
    assert run_cli("limit jobs whale --to 1") == "whale in jobs: limited to concurrency 1\n"
    assert re.search(r"^whale +0 +0 +0 +2 +0.0 s +0.5 +1$", run_cli("tenants jobs"), re.MULTILINE)


def test_explain_reports_a_rate_limit(app, run_cli, start_worker, log):
    wait_for_remote_control(app, start_worker("jobs", slots=2))
    rated = app.tasks["rated"]
    rated.rate_limit = "1/h"
    app.control.rate_limit("rated", "1/h", reply=True, limit=1, timeout=20)
    first = rated.delay("a")
    log.wait(1)  # Jobs that two slots fetch at the same moment reach the limit in either order.
    second = rated.delay("b")
    output = wait_until(
        lambda: found if "limits:" in (found := run_cli(f"explain {second.id}")) else ""
    )
    assert re.search(r"  limits: rate of rated allows the next start in (59|60) min", output)
    assert re.search(r"^rate of rated +1/h +0 +1$", run_cli("limits"), re.MULTILINE)
    assert first.id != second.id


def test_jobs_that_crashed_their_process_can_be_retried(run_cli, send, start_worker, log):
    worker = start_worker("jobs", strategies_max_deliveries=1)
    send("a", task="die")
    wait_until(lambda: "1 processes died" in run_cli("dead-letters jobs"), "a dead letter")
    assert "A job of queue jobs became a dead letter: 1 processes died" in worker.log()
    assert run_cli("jobs retry --force") == "1 job retried\n"
    assert log.wait(2) == ["a", "a"]


def test_stock_workers_take_over_after_a_rollback(fair_share, run_cli, send, start_worker, log):
    worker = start_worker("jobs")
    send("a", "jobs", "late", 60, tenant="acme")
    send("b c", tenant="acme")
    log.wait(1)
    wait_until(
        lambda: re.search("^acme +2", run_cli("tenants"), re.MULTILINE), "the jobs are classified"
    )
    worker.crash()
    wait_until(lambda: ": dead" in run_cli("status"), "the lease expires")
    assert run_cli("rollback jobs").endswith("Stock workers can now see all jobs of jobs\n")
    start_worker("jobs", stock=True, slots=2)
    assert sorted(log.wait(4)) == ["a", "a", "b", "c"]


def test_doctor_and_repair_report_a_healthy_system(fair_share, run_cli, send, start_worker, log):
    start_worker("jobs")
    assert run_cli("doctor") == "No problems found.\n"
    assert run_cli("repair") == "Nothing to repair.\n"


def test_the_exporter_serves_metrics(app, redis, send):
    send("a b")
    port = free_port()
    command = [sys.executable, "-m", "celery", "-A", "tests.support.project", "strategies"]
    process = subprocess.Popen(
        [*command, "exporter", "--port", str(port)],
        env=project_environment(redis.url, app.conf.changes),
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        url = process.stdout.readline().strip()
        assert url == f"http://127.0.0.1:{port}/metrics"
        with urllib.request.urlopen(url) as reply:
            assert b'celery_strategies_jobs{queue="jobs",state="waiting"} 2.0' in reply.read()
    finally:
        process.kill()
        process.communicate()


def test_the_simulation_needs_no_redis(app, run_cli):
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    assert [line.split()[3] for line in run_cli("simulate a=1 b=1").splitlines()] == [
        "queue",
        "a",
        "b",
    ]


def test_status_watch_refreshes(app, redis, send):
    command = [sys.executable, "-m", "celery", "-A", "tests.support.project", "strategies"]
    process = subprocess.Popen(
        [*command, "status", "--watch", "--json"],
        env=project_environment(redis.url, app.conf.changes),
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        text = ""
        for line in process.stdout:
            text += line
            if line == "}\n":
                waiting = json.loads(text)["queues"]["jobs"]["waiting"]
                if waiting:
                    break
                send("a")
                text = ""
        assert waiting == 1
    finally:
        process.kill()
        process.communicate()
