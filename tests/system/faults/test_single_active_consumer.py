"""A queue with a single active consumer: one job at a time, in order, whatever happens to its workers."""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.waiting import wait_until
from tests.system.faults.conftest import wait_until_done

WORKER_OPTIONS = {
    "strategies_single_active_consumer": ["jobs"],
    "project": "tests.system.faults.project",
}


@pytest.fixture
def jobs(app):
    """Send jobs with these numbers."""

    def send(numbers, seconds=0.0, is_gated=False):
        for number in numbers:
            app.send_task("ordered", (number, seconds, is_gated), queue="jobs")

    return send


class History:
    """The parsed task log: the order in which jobs started, with their fencing tokens and PIDs."""

    def __init__(self, log):
        entries = [entry.split() for entry in log.read()]
        begun = [entry for entry in entries if entry[1] == "begins"]
        self.order = [int(entry[0]) for entry in begun]
        self.tokens = [int(entry[2]) for entry in begun]
        self.pids = [int(entry[3]) for entry in begun]
        #: One letter for each entry: "b" when a job begins, "e" when it ends. A killed job has no "e".
        self.phases = "".join(entry[1][0] for entry in entries)


def find_active_worker(workers, log):
    """Return the worker that runs the last job, and the others."""
    pid = History(log).pids[-1]
    (active,) = [worker for worker in workers if pid in worker.processes()]
    return active, [worker for worker in workers if worker is not active]


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_two_workers_run_one_job_at_a_time_in_order(redis, start_worker, jobs, log, pool):
    jobs(range(50))
    for _ in range(2):
        start_worker(slots=3, pool=pool, **WORKER_OPTIONS)
    log.wait(100)
    story = History(log)
    assert story.order == list(range(50))
    assert story.phases == "be" * 50
    assert story.tokens == sorted(story.tokens)


@pytest.mark.parametrize("kill", ["child", "main process", "container"])
def test_order_survives_a_kill_and_fencing_tokens_increase(redis, start_worker, jobs, log, kill):
    # With such a long lease, only the closed connections can reveal the crash.
    workers = [start_worker(slots=2, strategies_lease=4, **WORKER_OPTIONS) for _ in range(2)]
    if kill == "container":
        jobs([0], 6)  # Outlast the grace period, during which a new worker recovers no jobs.
        log.wait(2)
    jobs([1], 3600)
    jobs(range(2, 10))
    before = len(log.wait(3 if kill == "container" else 1))
    active, _ = find_active_worker(workers, log)
    if kill == "child":
        os.kill(History(log).pids[-1], signal.SIGKILL)
    elif kill == "main process":
        active.process.kill()
    else:
        active.crash()
    log.wait(before + 18)
    story = History(log)
    assert story.order[-10:] == [1, 1, *range(2, 10)]
    assert story.phases.endswith("b" + "be" * 9)
    assert story.tokens == sorted(story.tokens)
    if kill != "child":
        assert story.tokens[-1] > story.tokens[-10]
    wait_until_done(redis)


def test_stopping_worker_hands_over_after_its_running_job(redis, start_worker, jobs, log):
    workers = [start_worker(slots=2, **WORKER_OPTIONS) for _ in range(2)]
    jobs([0], is_gated=True)
    jobs(range(1, 5))
    log.wait(1)
    active, (other,) = find_active_worker(workers, log)
    active.begin_shutdown(signal.SIGTERM)
    redis.client.set("gate", 1)
    active.wait()
    log.wait(10)
    story = History(log)
    assert story.order == list(range(5))
    assert story.phases == "be" * 5
    assert set(story.pids[1:]) <= set(other.processes())


def test_thawed_worker_starts_no_job_out_of_order(redis, start_worker, jobs, log):
    workers = [start_worker(strategies_lease=2, **WORKER_OPTIONS) for _ in range(2)]
    jobs([0], 6)
    jobs([1], is_gated=True)
    jobs(range(2, 6))
    log.wait(3)
    active, _ = find_active_worker(workers, log)
    pids = active.processes()
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    log.wait(13)
    redis.client.set("gate", 1)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    wait_until(lambda: log.read().count("1 ends") == 2, "the thawed worker finishes its job")
    jobs([6])
    log.wait(16)
    story = History(log)
    assert story.order == [0, 1, *range(1, 7)]
    assert story.tokens == sorted(story.tokens)


def test_standby_takes_over_when_the_higher_priority_worker_dies(redis, start_worker, send, log):
    first = start_worker("jobs", "--consumer-priority", "10", slots=2)
    second = start_worker("jobs", slots=2, strategies_lease=3600)

    def is_on_standby():
        return [
            key
            for key in redis.client.keys("strategies:worker:*")
            if redis.client.hexists(key, "standby")
        ]

    wait_until(is_on_standby, "the second worker is on standby")
    send(" ".join(f"a{n}" for n in range(40)), "jobs", "late", 0.02)
    log.wait(80)
    assert second.log().count("received") < first.log().count("received") / 4
    first.crash()
    send("b0 b1")
    assert sorted(log.wait(82)[80:]) == ["b0", "b1"]
