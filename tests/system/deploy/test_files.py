"""The services defined in ``deploy`` start and are configured safely."""

from __future__ import annotations

import os
import re
import shlex
import signal
from contextlib import closing

import pytest

from celery_strategies.admin.diagnosis.doctor import run_checks
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until
from tests.support.worker import ROOT
from tests.system.deploy.conftest import DEPLOY, get_containers, load_yaml
from tests.system.docs.page import parse_section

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


def test_the_project_has_only_the_timeout_that_the_guide_recommends():
    [block] = parse_section(ROOT / "docs/operate/redis.md", "Set a timeout for results")
    project = (DEPLOY / "proj.py").read_text()
    assert block.text in project
    assert re.findall(r"\w*socket\w*timeout", project) == ["redis_socket_timeout"]


def test_a_worker_stores_results_after_its_connections_go_silent(redis, app, start):
    def greet(name):
        result = app.send_task("proj.hello", [name], queue="celery")
        # Without the project's timeout, the result would take 120 seconds.
        wait_until(result.successful, f"{name} was greeted", timeout=100, scale_timeout=False)

    with closing(Proxy(lambda: redis.port)) as proxy:
        # With one slot, the second job meets the connection that the first has opened.
        command = f"{COMPOSE['worker']['command']} -c 1"
        worker = start(command, proxy.url, CELERY_RESULT_BACKEND=proxy.url)
        worker.wait_for(" ready.")
        greet("Ann")
        proxy.blackhole()
        greet("Bob")
    assert re.findall(r"Hello (\w+)", worker.log.read_text()) == ["Ann", "Bob"]


def test_the_dashboard_has_no_default_password():
    assert COMPOSE["web"]["environment"]["CELERY_WEB_PASSWORD"] == "${CELERY_WEB_PASSWORD:-}"
    assert "CELERY_WEB_PASSWORD" not in str(load_yaml("kubernetes/kustomization.yaml"))
    assert "--host" not in get_containers()["web"]["args"]
