"""A running job replaces its estimated cost with the real one. Rates are in units an hour."""

from __future__ import annotations

import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from celery_strategies import LimitError, checkpoint, last_checkpoint, limit, settle_cost
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.store import Store
from tests.contrib.resumable.conftest import no_throttle  # noqa: F401  # A fixture.
from tests.contrib.resumable.long_jobs import run_with_a_yield_at_each_checkpoint
from tests.worker.execution.limits.project import register_tasks

HOUR = 3600


@pytest.fixture
def define(app):
    """Define a task whose argument is its estimate, and whose body is a function."""

    def define(body, *decorators, **options):
        def complete(estimate):
            return body()

        for decorator in decorators or [tokens()]:
            complete = decorator(complete)
        return app.task(name=f"complete {len(app.tasks)}", shared=False, **options)(complete)

    return define


def tokens(name="tokens", **options):
    return limit(rate="24/d", name=name, cost=lambda estimate: estimate, **options)


@pytest.fixture
def count_hours(define, make_worker, clock):
    """Return after how many hours one more job may start under some limits."""

    def count_hours(*decorators):
        started = []
        define(lambda: started.append(None), *decorators).delay(1)
        worker = make_worker()
        for hours in range(30):
            worker.drain()
            if started:
                return hours
            clock.advance(HOUR)
        return None

    return count_hours


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("costs", [[2], [15], [0], [2, 2], [15, 3], [11, 12, 13]], ids=str)
def test_a_job_pays_the_last_cost_that_it_has_settled(define, count_hours, costs, acks_late):
    define(lambda: [settle_cost(cost) for cost in costs] and None, acks_late=acks_late).delay(10)
    assert count_hours() == costs[-1]


@pytest.mark.parametrize(("name", "hours"), [("input", 2), ("output", 10)])
def test_only_the_named_limit_is_settled(define, count_hours, name, hours):
    limits = tokens("input", key=lambda _: "acme"), tokens("output"), limit(to=1)
    define(lambda: settle_cost(2, limit="input") and None, *limits).delay(10)
    assert count_hours(limits[name == "output"]) == hours


def test_a_job_that_its_key_exempts_settles_nothing(define, make_worker, count_hours):
    done = []
    define(lambda: done.append(settle_cost(9)), tokens(key=lambda _: None)).delay(10)
    assert (count_hours(), len(done)) == (0, 1)


@pytest.mark.usefixtures("no_throttle")
@pytest.mark.parametrize("costs", [(None, 4), (2, 4), (15, 4), (4, None)], ids=str)
def test_a_job_that_yields_pays_its_total_once(define, make_worker, count_hours, costs):
    def work():
        for step in range(last_checkpoint(0), 2):
            if costs[step]:
                settle_cost(costs[step])
            checkpoint(step + 1)

    define(work, resumable=True).delay(10)
    assert run_with_a_yield_at_each_checkpoint(make_worker()) == 3
    assert count_hours() == 4


@pytest.mark.parametrize("is_applied", [False, True], ids=["call lost", "reply lost"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_cost_that_redis_has_not_confirmed_is_settled_at_the_end(
    define, count_hours, monkeypatch, is_applied, fails
):
    settle_costs, done = Store.settle_costs, []

    def lose(*arguments):
        monkeypatch.setattr(Store, "settle_costs", settle_costs)
        if is_applied:
            settle_costs(*arguments)
        raise ConnectionLost("lost")

    def work():
        done.append(settle_cost(4))
        assert not fails

    monkeypatch.setattr(Store, "settle_costs", lose)
    define(work).delay(10)
    assert (count_hours(), len(done)) == (4, 1)


@pytest.mark.parametrize("is_eager", [False, True])
def test_a_task_that_a_job_calls_does_not_settle_the_job(define, count_hours, is_eager):
    done = []
    inner = define(lambda: done.append(settle_cost(2)))
    define(lambda: inner.apply([1], throw=True).state if is_eager else inner(1)).delay(10)
    assert (count_hours(), len(done)) == (10, 1)


def test_a_thread_without_the_context_of_a_job_cannot_settle(define, make_worker):
    errors = []

    def work():
        with ThreadPoolExecutor() as threads:
            errors.append(threads.submit(settle_cost, 1).exception())

    define(work).delay(10)
    make_worker().drain()
    assert "copy_context" in str(errors[0])


@pytest.mark.parametrize("cost", [-1, None, True, "3", math.nan, 10**13])
def test_an_invalid_cost_is_refused(cost):
    with pytest.raises(LimitError, match=f"cost = {cost!r}: must be a number from 0"):
        settle_cost(cost)


@pytest.mark.parametrize(
    ("limits", "name", "error"),
    [
        ([limit(rate="1/s")], None, "has no limit with a cost"),
        ([tokens("a"), tokens("b")], None, "limit = None: must name .*: a, b"),
        ([tokens("a"), limit(to=1, name="b")], "b", "limit = 'b': must name .*: a"),
    ],
)
def test_an_unclear_limit_is_refused_however_the_task_runs(
    define, make_worker, limits, name, error
):
    done = []

    def work():
        with pytest.raises(LimitError, match=error):
            settle_cost(1, name)
        done.append(None)

    task = define(work, *limits)
    task(1)
    task.apply([1])
    task.delay(1)
    make_worker().drain()
    assert len(done) == 3


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "asyncio", "stock"])
def test_a_refund_lets_the_next_job_start_in_every_pool(app, redis, start_worker, log, pool):
    register_tasks(app, redis.url)
    names = ["settle", "settle_async", "settle_unawaited", "settle"] * 2
    for name in names:
        app.tasks["settle" if pool == "stock" else name].delay()
    options = {"stock": True, "pool": "solo"} if pool == "stock" else {"pool": pool}
    start_worker(project="tests.worker.execution.limits.project", **options)
    assert log.wait(len(names)) == ["settled"] * len(names)
