"""A worker takes a job exactly when it has a free slot and consumes the job's queue."""

from __future__ import annotations

import pytest

from celery_strategies import ImproperlyConfigured
from tests.support.records import get_records
from tests.support.waiting import wait_until
from tests.system.faults.conftest import wait_until_done


def wait_for_heartbeats(redis, count):
    """Wait until the only worker has renewed its lease *count* times, which gives a slot time to fetch."""
    leases = set()

    def has_renewed():
        [(_, deadline)] = redis.client.zrange("strategies:workers", 0, -1, withscores=True)
        leases.add(deadline)
        return len(leases) > count

    wait_until(has_renewed, f"{count} heartbeats")


@pytest.fixture
def control(app):
    """Send a remote control command to a worker, and return its reply."""

    def control(worker, command, timeout=20, **arguments):
        replies = app.control.broadcast(
            command, arguments, destination=[worker.name], reply=True, timeout=timeout
        )
        return replies[0][worker.name] if replies else None

    return control


def test_a_slot_takes_one_late_acknowledged_job_after_another(start_worker, send, log):
    names = [str(n) for n in range(100)]
    send(" ".join(names), task="late")
    start_worker()
    # A slot that waited for a timer between its jobs would time out here.
    assert log.wait(200)[::2] == names


@pytest.mark.slow
def test_a_busy_worker_leaves_the_next_job_to_another(redis, start_worker, control, send, log):
    send("long", "jobs", "work", 100)
    send("next")
    busy = start_worker()
    assert log.wait(1) == ["long"]
    assert control(busy, "reserved") == []
    assert redis.client.llen("jobs") == 1
    start_worker()
    assert log.wait(2) == ["long", "next"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_pool_that_shrank_to_zero_takes_no_job_until_it_grows(
    redis, start_worker, control, send, log, pool
):
    worker = start_worker(pool=pool)
    assert "ok" in control(worker, "pool_shrink", n=1)
    # A child that is already fetching would run one more job.
    wait_until(lambda: not control(worker, "stats")["pool"].get("processes"), "no child is left")
    send("a b c d e", "jobs", "late", 100)
    wait_for_heartbeats(redis, 2)
    assert (log.read(), redis.client.llen("jobs")) == ([], 5)
    assert "ok" in control(worker, "pool_grow", n=2)
    log.wait(2)
    wait_for_heartbeats(redis, 2)
    assert (sorted(log.read()), redis.client.llen("jobs")) == (["a", "b"], 3)


@pytest.mark.slow
def test_cancelling_a_queue_while_it_is_fetched_from_keeps_its_jobs_in_order(
    redis, start_worker, control, send, log
):
    worker = start_worker("jobs,other")
    names = [str(n) for n in range(250)]
    for first in range(0, len(names), 10):
        send(" ".join(names[first : first + 10]), "jobs", "work", 0.005)
        assert "ok" in control(worker, "add_consumer", queue="jobs")
        assert "ok" in control(worker, "cancel_consumer", queue="jobs")
    wait_until(lambda: not get_records(redis, "running"), "the worker holds no job")
    # Repeated, because Celery may run the last cancel_consumer after a later add_consumer.
    wait_until(
        lambda: control(worker, "add_consumer", queue="jobs") and len(log.read()) >= len(names),
        "all jobs have run",
        interval=0.5,
    )
    assert log.read() == names
    wait_until_done(redis)


def test_a_rate_limit_by_command_applies_to_the_next_job(make_worker, send, log):
    worker = make_worker()
    assert "ok" in worker.control("rate_limit", task_name="work", rate_limit="1/h")
    send("a b")
    send("other", task="rated")
    worker.drain()
    assert log.read() == ["a", "other"]
    assert "ok" in worker.control("rate_limit", task_name="work", rate_limit=None)
    worker.drain()
    assert log.read()[2:] == ["b"]


@pytest.mark.slow
def test_the_jobs_of_a_group_never_overlap_on_two_workers(app, start_worker, log):
    app.conf.strategies_group_mode = "fifo"
    for pool in ("prefork", "threads"):
        start_worker(pool=pool, slots=4)
    for number in range(20):
        for group in "abc":
            arguments = f"{group}{number}", number % 4 / 100
            app.tasks["late"].apply_async(arguments, headers={"group_key": group})
    entries = log.wait(120)
    for group in "abc":
        expected = [f"{group}{number}{end}" for number in range(20) for end in ("", " done")]
        assert [entry for entry in entries if entry[0] == group] == expected


@pytest.mark.slow
def test_a_solo_worker_refuses_to_grow_or_shrink(start_worker, control, send, log):
    worker = start_worker(pool="solo")
    for command in ("pool_grow", "pool_shrink"):
        assert "a solo worker has one slot" in control(worker, command, n=1)["error"]
    send("a")
    assert log.wait(1) == ["a"]


def test_commands_that_cannot_be_carried_out_are_refused(start_worker, control, send, log):
    worker = start_worker(pool="threads")
    assert "can have at most" in control(worker, "pool_grow", n=10**6)["error"]
    assert control(worker, "set_limit", to=1) == {
        "error": "specify a queue, a tenant, both, or else a task"
    }
    assert "must be a string" in control(worker, "add_consumer", queue=None)["error"]
    send("a")
    assert log.wait(1) == ["a"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"queue": "jobs:3"}, "the list for priority 3 of queue 'jobs'"),
        ({"queue": None}, "must be a string"),
        ({"queue": "\ud83d"}, "must be a string"),
    ],
)
def test_add_consumer_refuses_a_queue_that_would_be_refused_at_startup(
    app, make_worker, send, log, arguments, error
):
    app.conf.broker_transport_options = {"sep": ":"}
    worker = make_worker()
    with pytest.raises(ImproperlyConfigured, match=error):
        worker.control("add_consumer", **arguments)
    assert [queue["name"] for queue in worker.control("active_queues")] == ["jobs"]
    send("a")
    worker.drain()
    assert log.read() == ["a"]


def test_a_job_that_is_published_after_cancel_consumer_stays_queued(
    redis, start_worker, control, send, log, tmp_path
):
    worker = start_worker("cancelled,jobs", project="tests.worker.slow_fetch_project")
    (tmp_path / "stall").touch()
    send("kept")
    wait_until(lambda: "stalled" in log.read(), "the slot has chosen its queues")
    control(worker, "cancel_consumer", queue="cancelled")
    wait_until(lambda: len(control(worker, "active_queues")) == 1, "the queue is cancelled")
    send("a b", "cancelled")
    (tmp_path / "stall").unlink()
    assert sorted(log.wait(2)) == ["kept", "stalled"]
    wait_until(lambda: redis.client.llen("cancelled") == 2, "both jobs are queued")
