"""A fetch acks a job that its slot will start at once. Nothing deletes such a job before it has started."""

from __future__ import annotations

import pytest
from celery import Celery

from celery_strategies.broker.models import (
    DeliveryTag,
    JobStage,
    LimitId,
    QueueOptions,
    QueueSpec,
    RequeueReason,
    WorkerInfo,
)
from celery_strategies.broker.operations.store import open_store
from tests.broker.fleet import FAIR

QUEUES = [QueueSpec("celery")]
PROMPT_TASKS = [f"shop.orders.tasks.task_{number}" for number in range(500)]
FIRST, *_, LAST = PROMPT_TASKS


@pytest.fixture
def app(redis):
    with Celery(broker=redis.url, set_as_current=False) as app:
        yield app


@pytest.fixture(params=[QueueOptions(), FAIR], ids=["plain", "fair"])
def store(request, app):
    store = open_store(app.connection_for_read(), timeout=60)
    info = WorkerInfo("w", queues=("celery",), slots=1, lease=3600)
    store.heartbeat(
        "w",
        info,
        options=[request.param],
        task_names=[*PROMPT_TASKS, "other"],
        prompt_tasks=PROMPT_TASKS,
    )
    yield store
    store.close()


def fetch(store, ack=None):
    return store.fetch("w", 0, QUEUES, ack=ack and ack.tag)


@pytest.mark.parametrize(
    ("task", "options", "is_prompt"),
    [
        (FIRST, {}, True),
        (LAST, {"shadow": 'with "quotes"'}, True),
        (LAST, {"args": ['"unique": "eta": 1' * 1000]}, True),
        (LAST[:-1] + "x", {}, False),
        ("other", {}, False),
        (LAST, {"expires": 60}, False),
        (LAST, {"args": ["secret"], "argsrepr": "(hidden)"}, False),
        (LAST, {"countdown": -1}, False),
        (LAST, {"countdown": -1, "headers": {"copy": {"eta": None, "expires": None}}}, False),
    ],
)
def test_only_an_untimed_job_of_a_prompt_task_is_acked(app, store, task, options, is_prompt):
    app.send_task(task, **options)
    job = fetch(store)
    assert job.is_prompt is is_prompt
    assert store.get_reserved_message(job.tag)[1] is is_prompt


def test_a_pause_concerns_only_the_jobs_of_its_task(app, store):
    store.pause(LimitId.for_task_pause(FIRST), 1000 * (store.get_time() + 60))
    app.send_task(FIRST)
    app.send_task(LAST)
    paused = fetch(store)
    assert (paused.is_prompt, fetch(store, paused).is_prompt) == (False, True)


def test_a_redelivered_job_is_not_acked(app, store):
    app.send_task("other")
    store.requeue(fetch(store).tag, RequeueReason.INTERRUPTED)
    store.connection.execute("SADD", store.keys.prompt_tasks("w"), "other")
    assert not fetch(store).is_prompt


def test_the_job_comes_again_after_a_lost_reply(app, store):
    app.send_task(FIRST)
    job = fetch(store)
    assert job.is_prompt
    assert fetch(store) == job


def test_the_next_job_of_the_slot_is_not_taken_for_a_prompt_one(app, store):
    app.send_task(FIRST)
    app.send_task("other")
    job = fetch(store, fetch(store))
    store.ack_early(job.tag)
    assert fetch(store) == job._replace(message=None)


@pytest.mark.parametrize("later_by", [-1, 1])
def test_a_stopping_worker_requeues_a_job_that_it_has_not_heard_of(app, store, later_by):
    """The clocks of two servers differ, so the time of the fetch says nothing after a failover."""
    app.send_task(FIRST)
    last = DeliveryTag("w", 0, fetch(store).tag.fetched_at_us + later_by)
    assert store.unregister("w", stages={last: JobStage.FINISHED}) == (1, 0)


@pytest.mark.parametrize("reason", [RequeueReason.NOT_STARTED, RequeueReason.REJECTED])
def test_a_job_that_does_not_start_returns_to_its_queue(app, store, reason):
    app.send_task(FIRST)
    assert store.requeue(fetch(store).tag, reason, has_started=False)
    assert fetch(store).message


def test_the_job_of_a_killed_container_is_kept_as_failed(app, store):
    app.send_task(FIRST)
    fetch(store)
    assert store.unregister("w", max_deliveries=3) == (0, 1)
    assert not store.connection.execute("EXISTS", store.keys.prompt_tasks("w"))


def test_a_late_ack_does_not_say_that_the_next_job_has_reached_its_slot(app, store):
    for _ in range(2):
        app.send_task(FIRST)
    first = fetch(store)
    assert store.ack_early(first.tag)
    second = fetch(store, ack=first)  # The slot never gets this reply.
    assert not store.ack_early(first.tag)
    again = fetch(store, ack=first)
    assert (again.tag, again.message) == (second.tag, second.message)
