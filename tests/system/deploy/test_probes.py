"""The Kubernetes probes and the Compose health check distinguish a busy worker from a dead one."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from celery_strategies_plugins import health
from tests.support.waiting import wait_for_exit, wait_until
from tests.system.deploy.conftest import get_containers, load_yaml

WORKER = get_containers()["worker"]
STARTUP, LIVENESS = (WORKER[name]["exec"]["command"] for name in ("startupProbe", "livenessProbe"))
COMPOSE = load_yaml("compose.yaml")[0]["services"]["worker"]
HEALTH = COMPOSE["healthcheck"]["test"][1:]
#: The probes' path, relative to the directory that stands for the container's.
OPTION = ("--health-socket", "health")
SHORT_LEASE = {"strategies_lease": 3}

pytestmark = pytest.mark.slow


@pytest.fixture
def passes(start) -> Callable[[list[str]], bool]:
    """Run a probe, and return whether it has passed."""

    def passes(probe: list[str]) -> bool:
        program = start(probe)
        assert wait_for_exit(program.process) in (0, 1)
        assert not program.has_printed("Traceback")
        return program.process.returncode == 0

    return passes


def test_the_probes_ask_the_workers_socket_and_wait_for_its_timeout():
    assert [*WORKER["args"][-2:]] == ["--health-socket", STARTUP[-1]]
    assert shlex.split(COMPOSE["command"])[-2:] == ["--health-socket", HEALTH[-1]]
    for name in ("startupProbe", "livenessProbe"):
        assert WORKER[name]["timeoutSeconds"] > health.TIMEOUT


def test_the_probe_imports_no_other_python_module():
    program = (
        "import sys; before = {*sys.modules}; from celery_strategies_plugins.health import main;"
        "main(); print(*sorted({*sys.modules} - before))"
    )
    output = subprocess.check_output([sys.executable, "-c", program, "live", "/none"], text=True)
    imported = set(output.splitlines()[-1].split()) - {"_socket"}
    assert imported == {"celery_strategies_plugins", "celery_strategies_plugins.health"}


@pytest.mark.parametrize("arguments", ["", "live", "alive health", "live health more"])
def test_wrong_arguments_are_a_usage_error(start, arguments):
    program = start(f"celery-strategies-health {arguments}")
    assert wait_for_exit(program.process) == 2
    assert program.has_printed("usage: ")


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "asyncio", "gevent", "eventlet"])
def test_a_busy_worker_passes_also_during_a_warm_shutdown(passes, start_worker, send, log, pool):
    worker = start_worker("jobs", *OPTION, pool=pool, **SHORT_LEASE)
    table = worker.open_table()
    send("a", "jobs", "work", 600)
    log.wait(1)
    assert all(map(passes, (STARTUP, LIVENESS, HEALTH)))
    worker.begin_shutdown()
    lease_end = table.worker.heartbeat_at + SHORT_LEASE["strategies_lease"]
    wait_until(lambda: table.worker.heartbeat_at > lease_end, "the job outlasts a lease")
    assert all(map(passes, (STARTUP, LIVENESS, HEALTH)))


@pytest.mark.parametrize("frozen", ["main process", "all processes"])
def test_a_suspended_worker_fails_until_it_continues(passes, start_worker, frozen):
    worker = start_worker("jobs", *OPTION)
    processes = [worker.process.pid] if frozen == "main process" else worker.processes()
    for process in sorted(processes):
        os.kill(process, signal.SIGSTOP)
    wait_until(lambda: not passes(LIVENESS), "the probe fails")
    assert not passes(HEALTH)
    for process in processes:
        os.kill(process, signal.SIGCONT)
    wait_until(lambda: passes(HEALTH), "the worker is back")


def test_a_worker_fails_while_its_event_loop_is_blocked(passes, start, tmp_path):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, time\n"
            "from celery_strategies.worker.pools import asyncio\n"
            "app.conf.strategies_pool, asyncio.STUCK_AFTER = 'asyncio', 1\n"
            "@app.task\n"
            "async def block():\n"
            "    while not os.path.exists('continue'): time.sleep(0.05)\n"
        )
    start(WORKER["args"])
    wait_until(lambda: passes(STARTUP), "the worker has started", 60, 0.2)
    start("celery -A proj call proj.block").output()
    wait_until(lambda: not passes(LIVENESS), "the probe fails", interval=0.2)
    assert "event loop is blocked" in health.ask(str(tmp_path / "health"))
    (tmp_path / "continue").touch()
    wait_until(lambda: passes(LIVENESS), "the worker is back", interval=0.2)


@pytest.mark.parametrize("killed", ["main process", "all processes"])
def test_a_killed_worker_fails_at_once_and_the_next_takes_its_socket(
    passes, start_worker, tmp_path, killed
):
    dead = start_worker("jobs", *OPTION)
    assert passes(STARTUP)
    if killed == "main process":
        dead.process.kill()
        wait_for_exit(dead.process)
    else:
        dead.crash()
    assert (tmp_path / "health").is_socket()
    assert not any(map(passes, (STARTUP, LIVENESS, HEALTH)))
    start_worker("jobs", *OPTION)
    assert passes(STARTUP)


def test_a_new_sidecar_answers_for_one_that_was_killed(passes, start_worker):
    worker = start_worker("jobs", *OPTION, pool="threads")
    [sidecar] = set(worker.processes()) - {worker.process.pid}
    os.kill(sidecar, signal.SIGKILL)
    worker.wait_for_line("Restarting it")
    wait_until(lambda: passes(STARTUP), "the new sidecar answers")


def test_each_worker_of_a_machine_has_its_own_socket(passes, start_worker):
    first, second = (
        start_worker("jobs", "-n", f"{name}@test", "--health-socket", "%n", pool="solo")
        for name in ("first", "second")
    )
    third = start_worker("jobs", "--health-socket", "second", wait=False)
    assert third.wait() == 1
    assert "--health-socket = 'second': is in use by another worker" in third.log()
    first.crash()
    assert [passes([*LIVENESS[:-1], name]) for name in ("first", "second")] == [False, True]
    assert second.end() == 0
    assert not passes([*LIVENESS[:-1], "second"])


@pytest.mark.parametrize(
    "path",
    ["missing/health", "/proc/health", "proj.py", ".", "", pytest.param("x" * 200, id="long")],
)
def test_an_unusable_path_stops_the_worker(start, tmp_path, path):
    worker = start([*WORKER["args"][:-1], path])
    assert wait_for_exit(worker.process) == 1
    assert re.search(
        f"--health-socket = '{path[:20]}.*: must be a short path", worker.log.read_text()
    )
    assert "def hello" in (tmp_path / "proj.py").read_text()


def test_a_stock_worker_refuses_the_option(start):
    worker = start([word.replace("strategies", "solo") for word in WORKER["args"]])
    assert wait_for_exit(worker.process) == 1
    assert worker.has_printed("needs `celery worker -P strategies`")


def test_no_worker_is_killed_while_redis_is_down(passes, start, start_redis, tmp_path):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(f"app.conf.update({SHORT_LEASE})\n")
    redis = start_redis()
    redis.stop()
    start(WORKER["args"], redis.url).wait_for("Cannot connect to redis")
    assert start(LIVENESS).output().startswith("not ready: Redis")
    assert not passes(STARTUP)
    redis.start()
    wait_until(lambda: passes(STARTUP), "the worker has started", interval=0.2)

    def is_live_but_not_ready() -> bool:
        assert passes(LIVENESS)
        return not passes(HEALTH)

    redis.process.send_signal(signal.SIGSTOP)
    wait_until(is_live_but_not_ready, "the worker notices that Redis is silent", interval=0.2)
    redis.process.send_signal(signal.SIGCONT)
    wait_until(lambda: passes(STARTUP), "the worker is back", interval=0.2)

    redis.client.config_set("min-replicas-to-write", 1)
    wait_until(is_live_but_not_ready, "the worker notices that Redis refuses writes", interval=0.2)
    redis.client.config_set("min-replicas-to-write", 0)

    # A full Redis still accepts heartbeats.
    redis.client.config_set("maxmemory", 1)
    wait_until(lambda: passes(STARTUP), "the worker is back", interval=0.2)


def test_a_worker_whose_processes_crash_does_not_replace_the_old_ones(passes, start, tmp_path):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, celery.signals\n"
            "celery.signals.worker_process_init.connect(lambda **_: os._exit(1), weak=False)\n"
        )
    start(WORKER["args"]).wait_for("exited during startup")
    wait_until(lambda: "no slot" in start(LIVENESS).output(), "the worker has reached Redis")
    assert not passes(STARTUP)


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_worker_whose_start_hangs_is_not_ready(passes, start, tmp_path, pool):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, time, celery.signals\n"
            f"app.conf.strategies_pool = {pool!r}\n"
            "@celery.signals.worker_ready.connect\n"
            "def wait_for_service(**_):\n"
            "    print('waiting for the service')\n"
            "    while not os.path.exists('continue'): time.sleep(0.05)\n"
        )
    start(WORKER["args"]).wait_for("waiting for the service")
    wait_until(lambda: "Redis" not in start(LIVENESS).output(), "the worker has reached Redis")
    assert not passes(STARTUP)
    (tmp_path / "continue").touch()
    wait_until(lambda: passes(STARTUP), "the worker has started", interval=0.2)


def test_a_worker_that_cannot_replace_its_child_fails_and_busy_or_idle_ones_pass(
    passes, start, start_worker, send, log, tmp_path
):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, time, celery.signals\n"
            "@celery.signals.task_failure.connect\n"
            "def report(**_):\n"
            "    while not os.path.exists('continue'): time.sleep(0.05)\n"
            # A requeued job would fail only later, and a slot would report that.
            "@app.task(acks_late=False, reject_on_worker_lost=False)\n"
            "def crash(): os._exit(1)\n"
        )
    start_worker("idle", "--health-socket", "idle")
    for pool in ("prefork", "solo"):
        start_worker(pool, "--health-socket", pool, pool=pool)
        send("running waiting", pool, "work", 600)
    log.wait(2)
    start([*WORKER["args"], "-c", "1"])
    wait_until(lambda: passes(STARTUP), "the worker has started", 60, 0.2)
    start("celery -A proj call proj.crash").output()
    wait_until(lambda: not passes(LIVENESS), "the probe fails", 60, 1)
    assert [health.ask(str(tmp_path / name)) for name in ("idle", "prefork", "solo")] == [
        "ready"
    ] * 3
    (tmp_path / "continue").touch()
    wait_until(lambda: passes(STARTUP), "the worker is back", interval=0.2)


def test_a_worker_stays_ready_while_it_replaces_all_its_children(passes, start, tmp_path):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, time, celery.signals\n"
            "app.conf.update(worker_max_tasks_per_child=1, worker_proc_alive_timeout=600)\n"
            "@celery.signals.worker_process_init.connect\n"
            "def load(**_):\n"
            "    if os.path.exists('slow'): open('loading', 'w'); time.sleep(20)\n"
            "@app.task\n"
            "def slow_down(): open('slow', 'w')\n"
        )
    start([*WORKER["args"], "-c", "1"])
    wait_until(lambda: passes(STARTUP), "the worker has started", 60, 0.2)
    start("celery -A proj call proj.slow_down").output()
    wait_until((tmp_path / "loading").exists, "the next child starts")
    assert passes(STARTUP)
