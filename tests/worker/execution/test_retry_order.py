"""G4: a retry keeps its position only in the sequence in which its job was first."""

from __future__ import annotations

import pytest
from celery import VERSION, chord
from kombu import Exchange, Queue

from tests.support.project import LOG

GROUP = {"group_key": "a"}


@pytest.fixture(params=["group", "single active consumer"])
def ordered(request, app, redis):
    """Make the jobs of ``GROUP`` one sequence in each queue, and register a task that retries once."""
    if request.param == "group":
        app.conf.strategies_group_mode = "fifo"
    else:
        app.conf.strategies_single_active_consumer = ["jobs", "retries"]

    @app.task(name="retry_with", shared=False, bind=True)
    def retry_with(task, name, options):
        redis.client.rpush(LOG, f"{name} again" if task.request.retries else name)
        if not task.request.retries:
            raise task.retry(**options)


@pytest.fixture
def run(ordered, clock, make_worker):
    """Run a worker with two slots for long enough to reach every retry."""
    return lambda queue="jobs": make_worker(queue, slots=2).run_for(clock, 2)


def test_retries_into_another_queue_keep_the_order_of_publishing(app, run, log):
    for name in "abc":
        app.send_task("retry_with", (name, {"queue": "retries", "countdown": 0}), headers=GROUP)
    app.send_task("work", ("last",), headers=GROUP)
    run("jobs")
    run("retries")
    assert log.read() == ["a", "b", "c", "last", "a again", "b again", "c again"]


def test_a_retry_with_headers_of_its_own_keeps_its_position(app, run, log):
    options = {"headers": {"attempt": "second"}, "countdown": 0.2}
    app.send_task("retry_with", ("a", options), headers=GROUP)
    app.send_task("work", ("b",), headers=GROUP)
    run()
    assert log.read() == ["a", "a again", "b"]


@pytest.mark.slow
@pytest.mark.skipif(VERSION < (5, 7), reason="needs retry_on_worker_lost")
def test_the_retry_for_a_dead_child_keeps_its_position(app, ordered, start_worker, log):
    app.send_task("crash_once", ("a",), headers=GROUP)
    app.send_task("work", ("b",), headers=GROUP)
    start_worker(project="tests.worker.execution.retry_project", slots=2)
    assert log.wait(3) == ["a", "a again", "b"]


def test_a_retry_through_a_topic_exchange_keeps_its_position(app, run, log):
    app.conf.strategies_priority_levels = 3
    queue = Queue("jobs", Exchange("topics", "topic"), "jobs.#")
    app.conf.task_queues = [queue]
    route = {"queue": queue, "routing_key": "jobs.mail", "headers": GROUP}
    app.send_task("retry_with", ("a", {"countdown": 0.2}), **route)
    app.send_task("work", ("b",), **route)
    run()
    assert log.read() == ["a", "a again", "b"]


def test_a_chord_that_celery_polls_does_not_block_its_own_members(app, run, log, tmp_path):
    """Without a counter in the result backend, ``celery.chord_unlock`` retries until the members have run."""
    app.conf.update(result_backend=f"file://{tmp_path}")
    app.tasks["work"].ignore_result = False
    a, b, c, body = (app.tasks["work"].si(name) for name in ("a", "b", "c", "body"))
    app.conf.strategies_group_key = lambda _: "a"  # Also for chord_unlock.
    chord([a | b | c], body, app=app).apply_async(countdown=0, interval=0.2)
    run()
    assert log.read() == ["a", "b", "c", "body"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_retry_keeps_its_position_if_its_job_is_then_killed(app, start_worker, log, pool):
    app.send_task("retry_and_hang", ("a",))
    app.send_task("work", ("b",))
    start_worker(
        project="tests.worker.execution.retry_project",
        pool=pool,
        strategies_single_active_consumer=["jobs"],
    )
    assert log.wait(3) == ["a", "a again", "b"]
