"""The services defined in ``deploy`` start and are configured safely."""

from __future__ import annotations

import os
import shlex
import signal

import pytest

from celery_strategies.admin.checks.doctor import run_checks
from tests.deploy.conftest import get_containers, load_yaml

COMPOSE = load_yaml("compose.yaml")[0]["services"]
#: Each command once. The test of Kubernetes' probe starts its worker.
COMMANDS = {service["command"] for name, service in COMPOSE.items() if name != "redis"}
COMMANDS |= {
    shlex.join(one["args"])
    for name, one in get_containers().items()
    if name not in ("worker", "redis")
}
#: The output that shows that each service has started.
READY = {"worker": " ready.", "beat": "is starting", "exporter": "/metrics", "web": "http://"}


@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_each_service_starts_and_stops(start, command):
    program = start(command)
    output = next(text for name, text in READY.items() if name in command.split())
    program.wait_for(output)
    # Only a worker has something to finish. The signal may end the others at once.
    assert program.terminate() in ({0} if "worker" in command else {0, -signal.SIGTERM})
    assert not program.has_printed("Traceback")


def test_a_worker_keeps_running_jobs_while_its_main_process_is_frozen(start_worker, send, log):
    worker = start_worker()
    os.kill(worker.process.pid, signal.SIGSTOP)
    send("a b")
    assert log.wait(2) == ["a", "b"]


def test_redis_is_set_up_so_that_no_job_is_lost(start_redis, app):
    _, *options = shlex.split(COMPOSE["redis"]["command"])
    assert get_containers()["redis"]["args"][1:] == options
    server = start_redis(*options, keep=False)  # Only the options may turn persistence on.
    app.conf.broker_url = server.url
    assert not [finding for finding in run_checks(app) if finding.check != "workers"]
    app.send_task("work")
    server.restart(signal.SIGKILL)
    assert server.client.llen("jobs") == 1


def test_the_dashboard_has_no_default_password():
    assert COMPOSE["web"]["environment"]["CELERY_WEB_PASSWORD"] == "${CELERY_WEB_PASSWORD:-}"
    assert "CELERY_WEB_PASSWORD" not in str(load_yaml("kubernetes/kustomization.yaml"))
    assert "--host" not in get_containers()["web"]["args"]
