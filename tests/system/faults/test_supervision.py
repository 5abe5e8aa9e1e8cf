"""Scaling, remote control and the start of processes neither end a worker nor harm its jobs."""

from __future__ import annotations

import os
import signal
from functools import partial

import pytest

from tests.support.waiting import wait_until
from tests.system.faults.conftest import get_child_pids


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.system.faults.supervision_project")


def test_a_green_worker_with_an_autoscaler_survives_an_outage(broker, start, send, log):
    start("jobs", "--autoscale=3,1", pool="gevent")
    send("job", "jobs", "late", 6)
    log.wait(1)
    broker.stop()
    assert log.wait(2) == ["job", "job done"]


def test_the_autoscaler_reaches_a_maximum_far_above_its_minimum(start, send, log):
    send("job " * 300, "jobs", "work", 100)
    start("jobs", "--autoscale=300,1", pool="gevent")
    log.wait(300)


def test_terminating_a_finished_job_spares_the_next_job_of_its_slot(app, start, send, log):
    worker = start(pool="gevent", slots=2)
    wait_until(lambda: app.control.ping([worker.name]), "remote control works")
    for _ in range(2):
        job = app.signature("end_at_first_revoke")
        job.stamp(batch="old")
        job.delay()
    log.wait(2)
    send("innocent", "jobs", "late", 4)
    send("innocent", "jobs", "late", 4)
    app.control.revoke_by_stamped_headers({"batch": "old"}, terminate=True)
    assert log.wait(6).count("innocent done") == 2


def test_a_new_child_starts_promptly_after_hours_of_flower(app, start, send, log):
    """Flower sends ``enable_events`` every five seconds."""
    worker = start(env={"EXTRA_TASKS": "300"})
    wait_until(lambda: app.control.ping([worker.name]), "remote control works")
    send("busy", "jobs", "work", 100)
    log.wait(1)
    for _ in range(3000):
        app.control.enable_events()
    assert app.control.ping([worker.name], timeout=60)
    os.kill(*get_child_pids(worker), signal.SIGKILL)
    send("next")
    assert log.wait(2) == ["busy", "next"]


def test_a_module_in_the_working_directory_does_not_break_the_sidecar(start, send, log, tmp_path):
    (tmp_path / "email.py").touch()
    start(script=True)
    send("later", countdown=3)
    assert log.wait(1) == ["later"]


def test_a_revoked_job_does_not_start_while_the_revoke_is_being_handled(app, start, send, log):
    worker = start(slots=2)
    wait_until(lambda: app.control.ping([worker.name]), "remote control works")
    running = app.send_task("work", ("running", 100))
    app.send_task("end_at_first_revoke")
    log.wait(2)
    waiting = app.send_task("work", ("revoked",))
    send("next")
    app.control.revoke([running.id, waiting.id], terminate=True)
    wait_until(lambda: "next" in log.read(), "the next job starts")
    assert "revoked" not in log.read()
