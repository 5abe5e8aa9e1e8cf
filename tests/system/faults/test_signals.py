"""A signal ends the job that it is meant for and no other, and a child's threads delay no acknowledgement.

The kernel gives a process's signal to one of its threads. If that is not the main thread, a job that waits in a system
call goes on waiting. Which thread it is may depend on a race, so these tests signal several jobs.
"""

from __future__ import annotations

import signal
from itertools import cycle, islice

import psutil
import pytest

from tests.support.stored import get_failure_reasons
from tests.support.waiting import wait_until
from tests.system.faults.conftest import get_child_pids, get_worker_keys, wait_until_done

PROJECT = "tests.system.faults.signals_project"
SLOTS = 6
UNWOUND = "The job has unwound"
with_and_without_thread = pytest.mark.parametrize(
    "has_thread", [True, False], ids=["thread", "no thread"]
)


@pytest.fixture
def start_waiting_jobs(app, start_worker, log):
    """Fill a worker with jobs that wait for a socket. Return the worker and the ids of the jobs."""

    def start(has_thread=True, **options):
        worker = start_worker(project=PROJECT, slots=SLOTS, idle_thread=has_thread)
        ids = [app.send_task("receive", ignore_result=True, **options).id for _ in range(SLOTS)]
        children = [psutil.Process(int(pid)) for pid in log.wait(SLOTS)]
        if not options:
            assert {child.num_threads() for child in children} == {1 + has_thread}
            wait_until(lambda: all(child.status() == psutil.STATUS_SLEEPING for child in children))
        return worker, ids

    return start


@pytest.mark.parametrize(
    ("name", "has_thread"),
    [*((name, True) for name in ("SIGTERM", "SIGUSR1", "SIGQUIT", "SIGHUP")), ("SIGTERM", False)],
)
def test_a_terminate_unwinds_a_job_that_waits(app, redis, start_waiting_jobs, name, has_thread):
    worker, ids = start_waiting_jobs(has_thread)
    app.control.revoke(ids, terminate=True, signal=name)
    worker.wait_for_line(UNWOUND, SLOTS)
    wait_until_done(redis)


@pytest.mark.parametrize("limit", ["soft_time_limit", "time_limit"])
def test_a_time_limit_unwinds_a_job_that_waits(start_waiting_jobs, limit):
    worker, _ = start_waiting_jobs(**{limit: 2})
    worker.wait_for_line(UNWOUND, SLOTS)


def test_a_soft_time_limit_during_a_fork_leaves_no_signal_blocked(app, start_worker, log):
    start_worker(project=PROJECT)
    app.send_task("interrupt_fork", soft_time_limit=0.5, ignore_result=True)
    assert log.wait(1) == ["0 blocked"]


def test_a_forced_cancel_unwinds_a_job_that_waits(start_waiting_jobs, command):
    worker, _ = start_waiting_jobs()
    command("jobs cancel --task receive --terminate --force")
    worker.wait_for_line(UNWOUND, SLOTS)


@with_and_without_thread
def test_a_cold_shutdown_unwinds_and_requeues_a_job_that_waits(
    redis, start_waiting_jobs, has_thread
):
    worker, _ = start_waiting_jobs(has_thread)
    worker.end(signal.SIGQUIT)
    assert worker.log().count(UNWOUND) == SLOTS
    assert redis.client.llen("jobs") == SLOTS
    assert not get_worker_keys(redis)


@pytest.mark.parametrize(
    ("name", "resets_sigterm"),
    [*((name, False) for name in ("SIGTERM", "SIGKILL", "SIGUSR1", "SIGQUIT")), ("SIGTERM", True)],
)
def test_a_late_signal_does_not_end_the_next_job(
    app, redis, start_worker, log, name, resets_sigterm
):
    start_worker(project=PROJECT, signals_late=True)
    job = app.send_task("first", [resets_sigterm], ignore_result=True)
    app.send_task("next", ignore_result=True)
    log.wait(1)
    job.revoke(terminate=True, signal=name)
    assert log.wait(2) == ["first", "next done"]
    wait_until_done(redis)
    assert not get_failure_reasons(redis)


def test_terminates_that_race_with_the_end_of_their_job_end_no_other(
    app, redis, start_worker, send, log
):
    count = 500
    for number, name in enumerate(
        islice(cycle(["SIGTERM", "SIGKILL", "SIGQUIT", "SIGUSR1"]), count)
    ):
        app.send_task("race", [name], ignore_result=True)
        send(str(number), "jobs", "late", 0.02)
    worker = start_worker(project=PROJECT, slots=3)
    entries = log.wait(2 * count, timeout=90)
    # A job that a signal had ended would start again, or would not be done.
    assert sorted(entries) == sorted(f"{n}{end}" for n in range(count) for end in ("", " done"))
    # Neither always too early nor always too late.
    assert count / 20 < worker.log().count("Terminating") < count


@pytest.mark.parametrize("task", ["ends", "gated"], ids=["early ack", "late ack"])
@pytest.mark.parametrize("cause", ["shutdown", "replacement"])
def test_an_exiting_child_acks_its_last_job_before_it_waits_for_threads(
    app, redis, start_worker, log, task, cause
):
    options = ["--max-tasks-per-child=1"] if cause == "replacement" else []
    worker = start_worker("jobs", *options, project=PROJECT, waits_for_threads=True)
    children = get_child_pids(worker)
    app.send_task(task, ["job"], task_id="job", ignore_result=True)
    log.wait(1)
    if cause == "shutdown":
        worker.begin_shutdown()
    redis.client.set("gate", 1)
    wait_until(lambda: not redis.client.exists("strategies:records"), "the job is acknowledged")
    assert get_child_pids(worker) == children
    assert not worker.open_table().get_unsettled_labels("worker")
    assert worker.open_table().worker.stopping == (cause == "shutdown")


@pytest.mark.parametrize("mode", ["cut", "silent"])
def test_an_exiting_child_runs_its_exit_hooks_although_it_cannot_ack(
    app, redis, broker, proxy, start_worker, log, mode
):
    worker = start_worker(project=PROJECT, broker_url=proxy.url, strategies_lease=600)
    app.send_task("ends", ["job"], ignore_result=True)
    log.wait(1)
    worker.begin_shutdown()
    proxy.set_mode(mode)
    redis.client.set("gate", 1)
    worker.wait_for_line("The exit hook has run")
    proxy.set_mode("healthy")
    assert worker.wait() == 0
    assert not broker.client.exists("strategies:records")
