"""Whoever copies a file from ``deploy`` gets what it says."""

from __future__ import annotations

import os
import shlex
import signal

import pytest

from celery_strategies.admin.doctor import examine
from tests.deploy.conftest import containers, read

COMPOSE = read("compose.yaml")[0]["services"]
#: Each command once. The test of Kubernetes' probe starts its worker.
COMMANDS = {service["command"] for name, service in COMPOSE.items() if name != "redis"}
COMMANDS |= {
    shlex.join(one["args"]) for name, one in containers().items() if name not in ("worker", "redis")
}
#: What a program says once it works.
READY = {"worker": " ready.", "beat": "is starting", "exporter": "/metrics", "web": "http://"}


@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_each_program_starts_and_ends(start, command):
    program = start(command)
    said = next(text for name, text in READY.items() if name in command.split())
    program.wait_for(said)
    # Only a worker has something to finish. The signal may end the others at once.
    assert program.end() in ({0} if "worker" in command else {0, -signal.SIGTERM})
    assert not program.said("Traceback")


def test_a_worker_whose_main_process_hangs_goes_on(start_worker, send, log):
    """So Kubernetes need not end it, and what it runs."""
    worker = start_worker()
    os.kill(worker.process.pid, signal.SIGSTOP)
    send("a b")
    assert log.wait(2) == ["a", "b"]


def test_redis_is_set_up_so_that_no_job_is_lost(start_redis, app):
    _, *options = shlex.split(COMPOSE["redis"]["command"])
    assert containers()["redis"]["args"][1:] == options
    app.conf.broker_url = start_redis(*options).url
    assert not [finding for finding in examine(app) if finding.check != "workers"]
