"""Figures and kept jobs treat expected exceptions and retries as Celery means them."""

from __future__ import annotations

import json

import pytest
from celery.exceptions import Reject

from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect


class SoldOutError(Exception):
    pass


class UnpicklableError(SoldOutError):
    def __init__(self) -> None:
        super().__init__(lambda: None)


@pytest.fixture
def list_jobs(app):
    return lambda: Client(app).list_jobs(JobSelector()).jobs


def get_activity(app, task):
    with connect(app) as store:
        return collect_snapshot(app, store).tasks[task].activity


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("error", [SoldOutError, UnpicklableError])
def test_an_exception_in_throws_is_neither_counted_nor_kept_as_a_failure(
    app, make_worker, list_jobs, command, log, error, acks_late
):
    @app.task(
        name="cart", shared=False, throws=(SoldOutError,), ignore_result=False, acks_late=acks_late
    )
    def cart(is_broken):
        raise KeyError if is_broken else error

    worker = make_worker(strategies_fair_share=lambda _: "acme")
    worker.drain()
    errback = app.tasks["work"].si("errback")
    results = [cart.apply_async([False], link_error=errback) for _ in range(3)]
    worker.drain()
    assert [result.state for result in results] == ["FAILURE"] * 3
    assert log.read() == ["errback"] * 3
    assert list_jobs() == []
    assert get_activity(app, "cart").failure_rate == 0
    assert command("doctor") == "No problems found.\n"

    cart.delay(True)
    worker.drain()
    assert [job.failure.error for job in list_jobs()] == ["KeyError"]
    activity = get_activity(app, "cart")
    assert activity.totals.expected == 3
    assert activity.totals.failed == 1
    assert activity.failure_rate == 0.25


def test_a_rejected_job_is_kept_even_if_its_task_throws_any_exception(app, make_worker, list_jobs):
    @app.task(name="refuse", shared=False, throws=(Exception,))
    def refuse():
        raise Reject("no", requeue=False)

    refuse.delay()
    make_worker().drain()
    assert [job.state.value for job in list_jobs()] == ["failed"]


def test_an_expected_exception_does_not_stop_a_sequence(app, make_worker, send, log):
    @app.task(name="cart", shared=False, throws=(SoldOutError,))
    def cart():
        raise SoldOutError

    cart.delay()
    send("next")
    make_worker(
        strategies_single_active_consumer=["jobs"], strategies_stop_at_failure=["jobs"]
    ).drain()
    assert log.read() == ["next"]


def retry_in_handler(task):
    try:
        raise TimeoutError("no reply")
    except TimeoutError:
        raise task.retry() from None


def retry_with_exception(task):
    raise task.retry(exc=TimeoutError("no reply"))


def retry_with_other_exception(task):
    try:
        raise KeyError
    except KeyError:
        task.retry(exc=TimeoutError("no reply"), throw=False)


def retry_automatically(task):
    raise TimeoutError("no reply")


async def retry_in_coroutine(task):
    raise task.retry(exc=TimeoutError("no reply"))


@pytest.mark.parametrize(
    "function",
    [
        retry_in_handler,
        retry_with_exception,
        retry_with_other_exception,
        retry_automatically,
        retry_in_coroutine,
    ],
)
def test_a_job_that_waits_for_a_retry_shows_its_last_error(
    app, make_worker, list_jobs, command, function
):
    task = app.task(function, name="hook", shared=False, bind=True, autoretry_for=(TimeoutError,))
    task_id = task.delay().id
    make_worker().drain()
    assert [(job.attempts, job.last_error) for job in list_jobs()] == [
        (1, "TimeoutError: no reply")
    ]
    assert "attempt 1 raised TimeoutError: no reply" in command("jobs list")
    assert "last error TimeoutError: no reply" in command(f"explain {task_id}")


def test_each_retry_has_its_own_last_error(app, make_worker, list_jobs, clock):
    @app.task(name="hook", shared=False, bind=True, default_retry_delay=2, keep_failed=False)
    def hook(task):
        raise task.retry(exc=None if task.request.retries else ValueError("secret"))

    worker = make_worker()
    hook.delay()
    worker.drain()
    assert [(job.attempts, job.last_error) for job in list_jobs()] == [(1, "ValueError")]
    worker.run_for(clock, 3)
    assert [(job.attempts, job.last_error) for job in list_jobs()] == [(2, None)]


def test_a_task_is_flagged_while_it_only_retries(app, make_worker, command):
    @app.task(name="hook", shared=False, bind=True)
    def hook(task, is_down):
        if is_down:
            raise task.retry()

    def publish_and_check(*calls):
        for is_down in calls:
            hook.delay(is_down)
        worker.drain()
        is_reported = "retries" in [each["check"] for each in json.loads(command("doctor --json"))]
        assert ("keeps being retried" in command("status")) == is_reported
        return is_reported

    worker = make_worker()
    worker.drain()
    assert not publish_and_check(True, True, True)
    assert publish_and_check(True)
    assert not publish_and_check(False)
