"""The Kubernetes probes and the Compose health check distinguish a busy worker from a dead one."""

from __future__ import annotations

import os
import signal

import pytest

from tests.deploy.conftest import get_containers, load_yaml
from tests.support.waiting import wait_for_exit, wait_until

WORKER = get_containers()["worker"]
STARTUP, LIVENESS = (WORKER[name]["exec"]["command"] for name in ("startupProbe", "livenessProbe"))
HEALTH = load_yaml("compose.yaml")[0]["services"]["worker"]["healthcheck"]["test"][1:]

pytestmark = pytest.mark.slow


def test_busy_workers_pass_and_a_frozen_worker_fails(start, start_worker, send, log, command):
    busy = [start_worker(pool=pool) for pool in ("prefork", "threads", "solo")]
    frozen = start_worker("jobs", "-n", "celery@%h")
    send("a b c d", "jobs", "work", 600)
    log.wait(4)
    wait_until(lambda: wait_for_exit(start(STARTUP).process) == 0, "the worker has started")
    for probe in (LIVENESS, HEALTH):
        assert "is alive" in start(probe).output()

    for process in sorted(frozen.processes()):
        os.kill(process, signal.SIGSTOP)
    wait_until(lambda: wait_for_exit(start(LIVENESS).process), "the probe fails", interval=2)
    assert wait_for_exit(start(HEALTH).process) == 3
    # By now the other workers have been busy for longer than the lease lasts.
    for worker in busy:
        assert command(f"alive {worker.name}") == f"{worker.name} is alive\n"


def test_a_dead_worker_of_the_same_name_does_not_count(start, start_worker, command):
    dead = start_worker("jobs", "-n", "celery@%h")
    # Kill all processes at once, as in a container, so that none can unregister the worker.
    processes = sorted(dead.processes())
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in reversed(processes):
            os.kill(process, number)
    delay = WORKER["startupProbe"]["initialDelaySeconds"]
    wait_until(
        lambda: '"is_alive": false' in command("status --json"),
        "the lease expires",
        timeout=delay,
        interval=0.2,
    )
    assert wait_for_exit(start(STARTUP).process) == 3
    assert "celery@" in command("status")
    assert wait_for_exit(start(LIVENESS).process) == 1
    start_worker("jobs", "-n", "celery@%h")
    wait_until(lambda: wait_for_exit(start(STARTUP).process) == 0, "the new worker counts")


def test_no_worker_is_killed_while_redis_is_down(start, start_redis):
    redis = start_redis()
    redis.stop()
    worker = start(WORKER["args"], redis.url)
    worker.wait_for("Cannot connect to redis")
    assert wait_for_exit(start(STARTUP, redis.url).process) == 1
    assert "Redis is unreachable" in start(LIVENESS, redis.url).output()
    redis.start()
    worker.wait_for(" ready.")
    wait_until(
        lambda: wait_for_exit(start(STARTUP, redis.url).process) == 0, "the worker has started"
    )

    redis.process.send_signal(signal.SIGSTOP)
    assert "Redis is unreachable" in start(LIVENESS, redis.url).output()
    redis.process.send_signal(signal.SIGCONT)
    wait_until(lambda: wait_for_exit(start(STARTUP, redis.url).process) == 0, "the worker is back")

    # A full Redis still accepts heartbeats.
    redis.client.config_set("maxmemory", 1)
    before = redis.client.dump("strategies:workers")
    wait_until(lambda: redis.client.dump("strategies:workers") != before, "the next heartbeat")
    assert "is alive" in start(LIVENESS, redis.url).output()


def test_no_worker_is_killed_while_redis_refuses_writes(start, start_redis):
    redis = start_redis("--min-replicas-to-write", "1")
    assert "Error: Redis" in start(LIVENESS, redis.url).output()


def test_a_worker_whose_processes_crash_does_not_replace_the_old_ones(start, tmp_path):
    with (tmp_path / "proj.py").open("a") as project:
        project.write(
            "import os, celery.signals\n"
            "celery.signals.worker_process_init.connect(lambda **_: os._exit(1), weak=False)\n"
        )
    start(WORKER["args"]).wait_for("exited during startup")
    assert "no slot" in start(LIVENESS).output()
    assert wait_for_exit(start(STARTUP).process) == 1
