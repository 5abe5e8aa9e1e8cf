"""Each command once as people call it, beside workers at work."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import urllib.request

import pytest

from tests.support.redis_server import free_port
from tests.support.waiting import wait_until
from tests.support.worker import project_environment


@pytest.fixture
def fair(app):
    """The settings of workers that share queues fairly."""
    app.conf.strategies_fair_share = True
    return app


def test_somebody_finds_who_fills_a_queue_and_stops_them(fair, terminal, send, start_worker, log):
    worker = start_worker("jobs", slots=2)
    send("a b c d", "jobs", "work", 30, tenant="whale")
    log.wait(2)
    said = terminal("status")
    assert re.search(r"^jobs +2 +0 +0 +2 +0 +1$", said, re.MULTILINE), said
    assert re.search(
        rf"^{worker.name} .* 2 of 2 busy  prefork  priority  jobs$", said, re.MULTILINE
    )
    assert re.search(r"^whale +2 +0 +2 +1$", terminal("tenants jobs"), re.MULTILINE)

    assert terminal("pause jobs whale") == "whale is paused until somebody resumes it\n"
    assert terminal("purge jobs whale --force") == "2 jobs deleted\n"
    assert terminal("resume jobs whale") == "whale is not paused\n"
    assert terminal("weight jobs whale 0.5") == "whale has weight 0.5 in jobs\n"
    assert terminal("limit jobs whale --to 1") == "whale in jobs: at most 1 at once\n"
    assert re.search(r"^whale +0 +0 +2 +0.5 +1$", terminal("tenants jobs"), re.MULTILINE)


def test_somebody_finds_out_why_a_job_waits(app, terminal, start_worker, log):
    start_worker("jobs", slots=2)
    rated = app.tasks["rated"]
    rated.rate_limit = "1/h"
    app.control.rate_limit("rated", "1/h", reply=True)
    first, second = (rated.delay(name) for name in "ab")
    log.wait(1)
    said = wait_until(
        lambda: found if "limits:" in (found := terminal(f"explain {second.id}")) else ""
    )
    assert re.search(r"  limits: rate of rated lets the next one start in (59|60) min", said)
    assert re.search(r"^rate of rated +1/h +0 +1$", terminal("limits"), re.MULTILINE)
    assert first.id != second.id


def test_jobs_that_killed_their_processes_are_tried_again(terminal, send, start_worker, log):
    worker = start_worker("jobs", strategies_max_deliveries=1)
    send("a", task="die")
    wait_until(lambda: "1 processes died" in terminal("dead-letters jobs"), "a dead letter")
    assert "A job of queue jobs is a dead letter now: 1 processes died" in worker.log()
    assert terminal("dead-letters jobs --retry") == "1 job queued again\n"
    assert log.wait(2) == ["a", "a"]


def test_stock_workers_take_over(fair, terminal, send, start_worker, log):
    worker = start_worker("jobs")
    send("a", "jobs", "late", 60, tenant="acme")
    send("b c", tenant="acme")
    log.wait(1)
    wait_until(lambda: re.search("^acme +2", terminal("tenants"), re.MULTILINE), "they are sorted")
    worker.close()  # killed
    wait_until(lambda: ": dead" in terminal("status"), "others see that it is dead")
    assert terminal("rollback jobs").endswith("Stock workers see all jobs of jobs now\n")
    start_worker("jobs", stock=True, slots=2)
    assert sorted(log.wait(4)) == ["a", "a", "b", "c"]


def test_the_doctor_finds_what_is_broken_and_repair_mends_it(
    fair, terminal, send, start_worker, log
):
    start_worker("jobs")
    assert terminal("doctor") == "Nothing is wrong.\n"
    assert terminal("repair") == "Nothing was broken.\n"


def test_the_exporter_serves_figures(app, redis, send):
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


def test_the_simulation_needs_no_redis(app, terminal):
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    assert [line.split()[3] for line in terminal("simulate a=1 b=1").splitlines()] == [
        "takes",
        "a",
        "b",
    ]


def test_status_is_shown_again_and_again(app, redis, send):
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
