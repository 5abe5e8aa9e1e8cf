"""Recording stock workers, and handing their queues back to them."""

from __future__ import annotations

import csv
import signal
import subprocess
import sys

import pytest

from celery_strategies import Client
from celery_strategies.admin.diagnosis import doctor
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import project_environment

SETTINGS = {"strategies_fair_share": True, "imports": ["celery_strategies"]}


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_simulate_reads_what_is_recorded_on_stock_workers(
    app, redis, send, start_worker, command, tmp_path, pool
):
    app.conf.update(SETTINGS, broker_transport_options={"global_keyprefix": "app:"})
    start_worker("jobs,mail", stock=True, pool=pool)
    path = tmp_path / "jobs.csv"
    arguments = f"{sys.executable} -m celery -A tests.support.project strategies record {path}"
    with subprocess.Popen(
        arguments.split(),
        env=project_environment(redis.url, app.conf.changes),
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509  # As in a terminal.
    ) as process:
        try:
            wait_until(lambda: path.exists() and path.read_text(), "the recording has begun", 60)
            send("secret", "jobs", "late", 1, tenant="acme", weight=3)
            send("secret", "mail", countdown=1)
            wait_until(lambda: path.read_text().count("\n") == 3, "both jobs are recorded")
        finally:
            process.send_signal(signal.SIGINT)
        assert wait_for_exit(process) == 0
    first, second = sorted(
        csv.DictReader(path.read_text().splitlines()), key=lambda row: row["queue"]
    )
    assert (first["tenant"], first["queue"], float(first["weight"])) == ("acme", "jobs", 3)
    assert (second["tenant"], second["queue"]) == ("", "mail")
    assert float(first["run_s"]) > 0.9
    assert float(second["submit_s"]) - float(first["submit_s"]) > 0.9
    assert "secret" not in path.read_text()
    assert "recorded" in command(f"simulate {path} --slots 1")


def test_an_empty_recording_is_an_error(command, tmp_path):
    assert "No job was recorded" in command(f"record {tmp_path}/jobs.csv --for 0.01s", exit_code=1)


@pytest.mark.parametrize(
    ("pool", "levels"),
    [
        ("prefork", {"strategies_priority_levels": 10}),
        ("threads", {"strategies_priority_levels": {"jobs": 3}}),
        ("gevent", {"strategies_priority_levels": 3}),
    ],
)
def test_a_stock_worker_consumes_every_priority_level_of_its_app(
    app, redis, send, start_worker, log, pool, levels
):
    app.conf.update(SETTINGS, **levels, broker_transport_options={"global_keyprefix": "app:"})
    send("low", priority=2)
    send("default")
    send("urgent", priority=0)
    start_worker("jobs,mail", stock=True, pool=pool)
    assert log.wait(3) == ["urgent", "default", "low"]


def test_the_last_worker_says_what_stock_workers_cannot_see(make_worker, send, caplog):
    first, last = make_worker("jobs,mail", strategies_fair_share=True), make_worker("jobs,mail")
    send("later", countdown=3600)
    send("a1 a2", tenant="a")
    last.step()
    first.context.close()
    assert "Stock workers cannot see" not in caplog.text
    last.context.close()
    assert "leaves in jobs (1). They wait" in caplog.text


def test_a_rollback_names_the_stopping_workers_that_still_run_jobs(
    app, send, start_worker, command, log
):
    worker = start_worker(strategies_heartbeat_interval=0.5, strategies_lease=5)
    send("a", "jobs", "late", 600)
    log.wait(1)
    worker.begin_shutdown()
    wait_until(lambda: Client(app).get_snapshot().workers[0].stopping, "Redis knows of the stop")
    output = command("rollback")
    assert "is stopping, and still runs 1 job. If it is killed" in output
    assert "run rollback again" in output
    worker.crash()
    assert command("rollback") == "0 jobs moved. Stock workers can now see all jobs of jobs\n"
    start_worker(stock=True, pool="threads")
    assert log.wait(2) == ["a", "a"]


@pytest.mark.parametrize(("line", "exit_code"), [("status", 0), ("doctor", 1)])
def test_the_jobs_of_the_last_dead_worker_point_to_rollback(
    send, fake_worker, command, monkeypatch, line, exit_code
):
    monkeypatch.setattr(doctor, "poll_stock_workers", lambda *_: {})
    send("a")
    dead, alive = fake_worker("dead"), fake_worker("alive")
    dead.fetch()
    dead.expire_lease()
    assert "strategies rollback" not in command(line)
    alive.store.unregister("alive")
    assert "for stock workers run `celery strategies rollback`" in command(line, exit_code)
