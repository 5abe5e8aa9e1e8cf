"""What a user's test can show with the ``strategies_worker`` fixture."""

from __future__ import annotations

import asyncio
import threading
import time
import traceback
from contextvars import ContextVar
from datetime import timedelta
from unittest.mock import patch

import pytest
from celery import chord
from celery.exceptions import Retry
from celery.worker import state
from kombu import Queue

from celery_strategies import (
    BacklogFullError,
    Backoff,
    StrategiesError,
    checkpoint,
    checkpointed,
    debounce,
    limit,
    publish,
    settle_cost,
    unique,
)


@pytest.fixture
def define(app):
    """Define a task that takes a customer and returns a number."""

    def define(*decorators, name="work", **options):
        def work(customer=None, number=0):
            return number

        for decorator in decorators:
            work = decorator(work)
        return app.task(work, name=name, shared=False, **options)

    return define


def add_task(app, name, function, **options):
    function.__name__ = name
    return app.task(function, name=name, shared=False, **options)


def get_tenants(jobs):
    return " ".join(job.tenant for job in jobs)


def get_starts(jobs):
    return [job.started_at for job in jobs]


@pytest.mark.parametrize("options", [{}, {"compression": "gzip"}])
@pytest.mark.parametrize("protocol", [1, 2])
def test_queued_jobs_are_described_in_the_order_of_publication(
    app, worker, define, protocol, options
):
    app.conf.update(strategies_priority_levels=3)
    app.amqp.create_task_message = app.amqp.task_protocols[protocol]
    work, other = define(), define(name="other")
    work.apply_async(["bolt"], {"number": 2}, queue="slow", priority=2, countdown=60, **options)
    other.delay()
    first, second = worker.queued()
    assert (first.task, first.args, first.kwargs) == ("work", ("bolt",), {"number": 2})
    assert (first.tenant, first.queue, first.priority) == ("bolt", "slow", 2)
    assert first.eta == worker.now + timedelta(seconds=60)
    assert (second.tenant, second.queue, second.priority, second.eta) == (None, "celery", 1, None)
    assert worker.queued(work) == worker.queued("work") == [first]
    assert [job.task for job in worker.run()] == ["other"]
    assert worker.queued() == [first]


def test_tenants_take_turns(worker, define):
    work = define()
    for customer in ["acme"] * 3 + ["bolt"] * 2:
        work.delay(customer)
    assert get_tenants(worker.queued()) == "acme acme acme bolt bolt"
    assert get_tenants(worker.run()) == "acme bolt acme bolt acme"
    assert worker.queued() == worker.run() == []


@pytest.mark.parametrize(
    ("strategy", "queues", "expected"),
    [("priority", None, "z z a a"), ("round_robin", None, "z a z a"), ("priority", ["a"], "a a")],
)
def test_queues_are_served_by_the_strategy(app, worker, define, strategy, queues, expected):
    app.conf.update(strategies_strategy=strategy, task_queues=[Queue("z", routing_key="z")])
    worker.queues = queues
    work = define()
    for queue in "aazz":
        work.apply_async(queue=queue)
    assert " ".join(job.queue for job in worker.run()) == expected


def test_a_concurrency_limit_holds(worker, define):
    work = define(limit(to=2, key=lambda customer: customer))
    for customer in ["acme"] * 4 + ["bolt"]:
        work.delay(customer)
    assert get_tenants(worker.start(slots=2)) == "acme bolt"
    assert get_tenants(worker.start(slots=10)) == "acme bolt acme"
    assert get_tenants(worker.queued()) == "acme acme"
    assert get_tenants(worker.run()) == "acme bolt acme acme acme"
    work.delay("acme")
    work.delay("acme")
    assert len(worker.start(slots=10)) == 2, "every finished job has freed its limit"


def test_a_limit_in_percent_refers_to_the_slots(app, worker, define):
    app.conf.strategies_limits = {"tenants": {"acme": {"to": "50%"}}}
    work = define()
    for _ in range(10):
        work.delay("acme")
    assert len(worker.start(slots=8)) == 4


@pytest.mark.parametrize("is_celerys", [False, True])
def test_a_rate_holds(worker, define, is_celerys):
    work = define(rate_limit="2/m") if is_celerys else define(limit(rate="2/m"))
    for _ in range(5):
        work.delay()
    assert get_starts(worker.run()) == [0]
    assert worker.run(seconds=29) == []
    # A rate has a tolerance of 0.1 s.
    assert get_starts(worker.run(seconds=86400)) == [29.9, 59.9, 89.9, 119.9]


def test_a_settled_cost_holds(app, worker):
    @app.task(shared=False)
    @limit(rate="1/m", cost=20)
    def complete():
        settle_cost(1)

    for _ in range(3):
        complete.delay()
    assert get_starts(worker.run(seconds=150)) == [0, 59.9, 119.9]


def test_an_ordered_queue_outlasts_a_jump_of_the_clock(app, worker, define):
    app.conf.strategies_single_active_consumer = ["celery"]
    work = define()
    work.delay()
    work.apply_async(countdown=7 * 86400)
    assert get_starts(worker.run(seconds=30 * 86400)) == [0, 7 * 86400]
    work.delay()
    work.delay()
    assert len(worker.start(slots=2)) == 1


def test_a_job_expires_by_the_stopped_clock(worker, define):
    result = define().apply_async(countdown=60, expires=30)
    assert worker.run(seconds=120) == worker.queued() == []
    assert result.state == "REVOKED"


def test_unique_and_debounced_calls_are_merged(worker, define):
    once = define(unique(until="end"))
    late = define(debounce(5, key=lambda customer, number: customer), name="late")
    for number in range(3):
        once.delay("acme")
        late.delay("acme", number)
    assert len(worker.queued()) == 2
    jobs = worker.run(seconds=60)
    assert [(job.args, job.started_at) for job in jobs] == [(("acme",), 0), (("acme", 2), 5)]
    once.delay("acme")
    assert len(worker.run()) == 1


def test_retries_run_when_they_are_due_and_only_the_last_error_is_raised(app, worker):
    @app.task(shared=False, autoretry_for=[OSError], max_retries=2, default_retry_delay=60)
    def fetch(customer):
        raise OSError("down")

    fetch.delay("acme")
    jobs = worker.run(seconds=60)
    assert [(job.retries, job.started_at, type(job.error)) for job in jobs] == [
        (0, 0, Retry),
        (1, 60, Retry),
    ]
    assert get_tenants(worker.queued()) == "acme"
    with pytest.raises(OSError, match="down"):
        worker.run(seconds=60)


def test_a_job_that_backs_off_runs_again(app, worker):
    replies = [200, 429]

    @app.task(shared=False)
    def fetch():
        if replies.pop() == 429:
            raise Backoff(30)

    fetch.delay()
    assert get_starts(worker.run(seconds=60)) == pytest.approx([0, 30], abs=0.002)


@pytest.mark.parametrize("is_async", [False, True])
def test_two_tenants_without_a_time_slice_take_turns_at_each_checkpoint(app, worker, is_async):
    done = []

    def export(customer):
        for page in checkpointed(range(2)):
            done.append(f"{customer}:{page}")  # noqa: PERF401  # A yield would lose a comprehension's list.
        return customer

    async def export_async(customer):
        async for page in checkpointed(range(2)):
            done.append(f"{customer}:{page}")  # noqa: PERF401
        return customer

    task = add_task(
        app, "export", export_async if is_async else export, resumable=True, time_slice=0
    )
    results = [task.delay("acme"), task.delay("bolt")]
    jobs = worker.run()
    assert done == ["acme:0", "bolt:0", "acme:1", "bolt:1"]
    assert get_tenants(jobs) == "acme bolt acme bolt acme bolt"
    assert {(job.retries, job.error) for job in jobs} == {(0, None)}
    assert [result.get() for result in results] == ["acme", "bolt"]


@pytest.mark.parametrize(("mode", "lines"), [("a", 30), ("w", 0)])
def test_interrupting_a_job_shows_whether_it_loses_work(app, worker, tmp_path, mode, lines):
    def export():
        with (tmp_path / "export").open(mode) as file:
            for number in checkpointed(iter(range(30)), key=int):
                print(number, file=file)

    add_task(app, "export", export, resumable=True).delay()
    assert len(worker.run(interrupt=True)) == 31
    assert len((tmp_path / "export").read_text().split()) == lines


def test_an_asynchronous_source_is_read_again_without_repeating_its_items(app, worker):
    async def read():
        for number in range(3):
            yield number

    async def export():
        async for number in checkpointed(read(), key=int):
            counts[number] += 1

    counts = [0] * 3
    add_task(app, "export", export, resumable=True).delay()
    assert (len(worker.run(interrupt=True)), counts) == (4, [1, 1, 1])


def test_a_job_that_is_cancelled_at_a_checkpoint_is_no_failure(app, worker):
    def export():
        result.revoke()
        checkpoint(1)

    result = add_task(app, "export", export).delay()
    assert [job.error for job in worker.run()] == [None]
    assert result.state == "REVOKED"


def test_a_canvas_runs_to_its_end_across_queues(app, worker, define):
    work = define()
    total = add_task(app, "total", lambda numbers: numbers[0] + numbers[1])
    result = chord([work.s("acme", 1), work.s("acme", 2)], total.s().set(queue="sums"))()
    assert get_tenants(worker.run()) == "acme acme acme"
    assert result.get(timeout=20) == 3


def test_a_failure_is_raised_with_the_line_of_the_task(app, worker, define):
    @app.task(shared=False)
    @limit(to=1)
    def divide(number):
        return 1 / number

    failed = divide.delay(0)
    divide.delay(0)
    divide.delay(1)
    with pytest.raises(ZeroDivisionError) as raised:
        worker.run()
    assert traceback.extract_tb(raised.tb)[-1].line == "return 1 / number"
    assert failed.state == "FAILURE"
    errors = [type(job.error) for job in worker.run(propagate=False)]
    assert errors == [ZeroDivisionError, type(None)]


def test_an_expected_exception_is_only_recorded(app, worker):
    add_task(app, "book", lambda: {}["seat"], throws=(KeyError,)).delay()
    [job] = worker.run()
    assert isinstance(job.error, KeyError)


def test_an_outcome_of_pytest_always_ends_the_test(app, worker):
    add_task(app, "forbidden", lambda: pytest.fail("called")).delay()
    with pytest.raises(pytest.fail.Exception, match="called"):
        worker.run(propagate=False)


def test_a_job_that_cannot_be_run_is_a_failure(worker, define):
    work = define(limit(to=1, key=lambda customer: customer.id))
    work.delay("acme")
    work.delay("bolt")
    with pytest.raises(StrategiesError, match="cannot compute the key for task work"):
        worker.run()
    [job] = worker.run(propagate=False)
    assert isinstance(job.error, StrategiesError)


def test_a_message_that_the_worker_does_not_accept_is_a_failure(worker, define):
    define().apply_async(serializer="pickle")
    with pytest.raises(StrategiesError, match="ContentDisallowed"):
        worker.run()


def test_an_error_after_the_task_has_returned_is_raised(worker, define):
    define(acks_late=True).delay()
    with (
        patch("celery.worker.request.Request.acknowledge", side_effect=OSError("disk")),
        pytest.raises(OSError, match="disk"),
    ):
        worker.run()
    assert worker.run() == []


def test_a_task_that_waits_for_a_result_fails_instead_of_hanging(app, worker, define):
    work = define()
    add_task(app, "wait", lambda: work.delay().get()).delay()
    with pytest.raises(RuntimeError, match="Never call result"):
        worker.run()


def test_a_job_runs_in_the_thread_of_the_test_but_not_in_its_context(app, worker):
    user = ContextVar("user", default=None)
    look = add_task(app, "look", lambda: [threading.get_ident(), user.get()])
    user.set("ada")
    result = look.delay()
    worker.run()
    assert result.get(timeout=20) == [threading.get_ident(), None]


def test_a_mock_of_a_task_applies_only_while_it_is_active(worker, define):
    work = define()
    results = [work.delay(number=1)]
    worker.run()
    with patch.object(work, "run", return_value=2):
        results.append(work.delay(number=1))
        worker.run()
    results.append(work.delay(number=1))
    worker.run()
    assert [result.get(timeout=20) for result in results] == [1, 2, 1]


def test_an_async_task_is_awaited_and_then_left_as_it_was(app, worker):
    @app.task(shared=False)
    async def divide(number):
        await asyncio.sleep(0.001)
        return 1 / number

    function, result = divide.run, divide.delay(2)
    divide.delay(0)
    with pytest.raises(ZeroDivisionError):
        worker.run()
    assert result.get(timeout=20) == 0.5
    assert divide.run is function


def test_a_revoked_job_does_not_run(app, worker, define):
    result = define().delay()
    result.revoke()
    assert worker.run() == []
    assert result.state == "REVOKED"
    assert len(app.control.ping()) == 1
    assert app.control.ping(["another@host"]) == []


def test_a_countdown_ends_even_if_the_test_has_frozen_the_time(worker, define):
    with patch("time.time", return_value=1e9):
        define().apply_async(countdown=60)
        assert get_starts(worker.run(seconds=60)) == [60]


def test_a_job_of_an_unknown_task_fails_after_its_grace_period(app, worker):
    app.conf.strategies_unknown_task_grace = 2
    app.send_task("misspelt")
    assert worker.run() == []
    assert len(worker.queued()) == 1
    with pytest.raises(StrategiesError, match="unknown task 'misspelt'"):
        worker.run(seconds=60)


def test_an_async_test_can_publish_a_batch_and_run_it(worker, define):
    work = define()

    async def main():
        await publish(work.s("acme"), work.s("acme"), work.s("bolt"))
        return worker.run()

    assert get_tenants(asyncio.run(main())) == "acme bolt acme"


def test_a_wait_for_a_deadline_ends(worker):
    start, deadline = worker.now, time.time() + 0.0025
    while time.time() < deadline:
        time.sleep(0.001)
    assert worker.now - start == timedelta(milliseconds=3)


@pytest.fixture
def no_active_requests():
    before = set(state.active_requests)
    yield
    assert set(state.active_requests) <= before


def test_a_job_that_is_still_held_at_the_end_never_runs(no_active_requests, app, worker):
    add_task(app, "forbidden", lambda: pytest.fail("called")).delay()
    assert len(worker.start(slots=1)) == 1


def test_invalid_arguments_are_refused(worker):
    with pytest.raises(ValueError, match="seconds = -1"):
        worker.run(seconds=-1)
    with pytest.raises(ValueError, match="slots = 0"):
        worker.start(slots=0)


def test_a_test_can_show_the_backlog_limit(app, worker, define):
    app.conf.strategies_max_backlog = 2
    work = define()

    @app.task(
        shared=False,
        resumable=True,
        autoretry_for=[BacklogFullError],
        max_retries=None,
        default_retry_delay=1,
    )
    def start_import(customer):
        for number in checkpointed(range(7)):
            work.delay(customer, number)

    start_import.delay("acme")
    work.delay("acme", -1)
    with pytest.raises(BacklogFullError):
        work.delay("acme")
    jobs = worker.run(10)
    assert [job.args[1] for job in jobs if job.task == "work"] == list(range(-1, 7))
