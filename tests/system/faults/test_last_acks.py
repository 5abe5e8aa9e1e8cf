"""A stopping worker waits for Redis only while the end of a job is unconfirmed, and names those jobs."""

from __future__ import annotations

import signal

import pytest

from tests.support.stored import get_failure_reasons
from tests.support.waiting import wait_for_exit, wait_until
from tests.support.worker import GREEN_POOLS
from tests.system.faults.conftest import get_worker_keys

PROJECT = "tests.system.faults.project"
POOLS = ["prefork", "threads", "solo", "asyncio", "gevent", "eventlet"]
WAITING = "Redis has not confirmed the end of ends[{}]"
#: No test could wait for its end.
LONG_LEASE = 600


@pytest.fixture
def stop_in_outage(app, redis, broker, start_worker, log):
    """Return a stopping worker whose jobs have ended without Redis. A job's id says how it ends."""

    def stop(pool, jobs, lease=LONG_LEASE, signum=signal.SIGTERM, **settings):
        # As on a stock worker, a green pool's heartbeat event that meets the outage would block the exit.
        options = ["--without-heartbeat"] if pool in GREEN_POOLS else []
        worker = start_worker(
            "jobs",
            *options,
            project=PROJECT,
            pool=pool,
            slots=2,
            strategies_lease=lease,
            **settings,
        )
        for job in jobs:
            app.send_task("ends", (job,), task_id=job, ignore_result=job != "stored")
        log.wait(len(jobs))
        worker.begin_shutdown(signum)
        broker.stop()
        redis.client.set("gate", 1)
        return worker

    return stop


@pytest.mark.parametrize(
    ("pool", "job"),
    [*((pool, "success") for pool in POOLS), ("prefork", "failure"), ("asyncio", "failure")],
)
def test_the_last_ack_outlasts_an_outage(broker, stop_in_outage, pool, job):
    worker = stop_in_outage(pool, [job])
    state = worker.open_table().worker
    since = wait_until(lambda: state.disconnected_at, "the sidecar has noticed the outage")
    wait_until(lambda: state.stopped or state.disconnected_at > since + 8, "a long outage")
    assert not state.stopped
    assert worker.log().count(WAITING.format(job)) == 1
    broker.start()
    assert worker.wait() == 0
    assert not get_worker_keys(broker)
    reasons = get_failure_reasons(broker)
    assert ["declined" in reason for reason in reasons] == [True] * (job == "failure")


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_worker_gives_up_after_its_lease_and_names_the_jobs(stop_in_outage, pool):
    worker = stop_in_outage(pool, ["success", "failure"], lease=3)
    assert worker.wait() == 0
    [line] = (each for each in worker.log().splitlines() if "Cannot unregister" in each)
    assert "ends[success]" in line
    assert "ends[failure]" in line


def test_a_job_is_named_while_another_still_runs(stop_in_outage):
    stop_in_outage("prefork", ["success", "never"]).wait_for_line(WAITING.format("success"))


def test_each_job_that_waits_to_store_its_result_is_named(broker, stop_in_outage):
    worker = stop_in_outage(
        "threads", ["stored", "stored"], result_backend=broker.url, task_ignore_result=False
    )
    worker.wait_for_line("Cannot store a result or publish a task for ends[stored]", 2)


@pytest.mark.parametrize(
    ("pool", "signum"),
    [
        ("prefork", signal.SIGINT),
        *((pool, signal.SIGQUIT) for pool in ("threads", "solo", "gevent")),
    ],
)
def test_a_cold_shutdown_ends_the_wait(stop_in_outage, pool, signum):
    jobs = ["failure"] if pool == "solo" else ["success", "failure"]
    worker = stop_in_outage(pool, jobs, signum=signal.SIGINT)
    for job in jobs:
        worker.wait_for_line(WAITING.format(job))
    worker.process.send_signal(signum)
    wait_for_exit(worker.process)  # If a slot was still busy, the sidecar stays to settle its job.


def test_a_worker_with_nothing_to_confirm_does_not_wait_for_its_lease(
    broker, start_worker, send, log
):
    worker = start_worker(strategies_lease=LONG_LEASE)
    send("a")
    log.wait(1)
    table = worker.open_table()
    wait_until(lambda: not table.count_busy(), "the job is acknowledged")
    broker.stop()
    assert worker.end() == 0
    assert "not confirmed" not in worker.log()
