"""The running job follows Python's context, and ends with the job."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

from celery_strategies import NO_TENANT, current_tenant, tenant, unique
from celery_strategies.worker.execution.coroutines import event_loop


def call_in_thread(context, function, *args):
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(context.run, function, *args).result()


@pytest.fixture
def seen():
    return []


@pytest.fixture
def look(app, seen):
    """A function that notes its own tenant, and publishes a job that notes that job's."""
    app.conf.strategies_fair_share = True

    @app.task(shared=False)
    def child(parent):
        seen.append((parent, current_tenant()))

    return lambda: child.delay(current_tenant())


@pytest.fixture(params=["worker", "eager", "protocol 1"])
def run(request, app, look, make_worker):
    """Run a function as a job of a tenant, and then the jobs that are published."""
    app.conf.task_protocol = 1 if request.param == "protocol 1" else 2
    functions = []

    @app.task(shared=False)
    def parent():
        functions.pop()()

    worker = make_worker()

    def run(function, name):
        functions.append(function)
        with tenant(name):
            parent.apply(throw=True) if request.param == "eager" else parent.delay()
        worker.drain()

    return run


def test_a_thread_with_a_copy_of_the_context_has_the_jobs_tenant(run, look, seen):
    run(lambda: call_in_thread(copy_context(), look), "acme")
    assert seen == [("acme", "acme")]


def test_a_block_in_such_a_thread_comes_first(run, look, seen):
    def look_as_bolt():
        with tenant("bolt"):
            look()

    run(lambda: call_in_thread(copy_context(), look_as_bolt), "acme")
    assert seen == [("bolt", "bolt")]


def test_a_context_that_outlives_its_job_has_no_tenant(run, look, seen):
    contexts = []
    run(lambda: contexts.append(copy_context()), "acme")
    run(lambda: call_in_thread(contexts[0], look), "bolt")
    assert seen == [(None, None)]


@pytest.fixture
def reindex(app):
    """Request this before ``run``. A worker that starts before a process's first unique task does not deduplicate."""

    @app.task(shared=False)
    @unique
    def reindex(): ...

    return reindex


def test_such_contexts_of_two_tenants_publish_no_duplicates_of_each_other(reindex, run):
    contexts = []
    for name in ("acme", "acme", "bolt"):
        run(lambda: contexts.append(copy_context()), name)
    first, second, other = (call_in_thread(context, reindex.delay).id for context in contexts)
    assert first == second != other


@pytest.mark.parametrize(("name", "expected"), [("bolt", "bolt"), (NO_TENANT, None)])
def test_a_job_keeps_its_own_tenant_in_an_older_context(run, look, seen, name, expected):
    contexts = []
    run(lambda: contexts.append(copy_context()), "acme")
    run(lambda: contexts[0].run(look), name)
    assert seen == [(expected, expected)]


def test_a_coroutine_that_outlives_its_job_has_no_tenant(app, make_worker, look, seen):
    contexts = []

    @app.task(shared=False)
    async def start():
        contexts.append(copy_context())
        await asyncio.to_thread(look)

    start.apply_async(headers={"fair_key": "acme"})
    worker = make_worker()
    worker.drain()
    call_in_thread(contexts[0], look)
    worker.drain()
    event_loop.close()
    assert seen == [("acme", "acme"), (None, None)]


@pytest.mark.parametrize(
    ("pool", "stock"),
    [("prefork", False), ("threads", False), ("asyncio", False), ("prefork", True)],
)
def test_asynchronous_code_passes_the_tenant_on(app, start_worker, log, pool, stock):
    app.conf.strategies_fair_share = True
    start_worker(project="tests.publishing.threads_project", pool=pool, stock=stock, slots=2)
    tasks = ["ordinary"] if stock else ["ordinary", "coroutine"]
    for task in tasks:
        app.send_task(task, headers={"fair_key": "acme"})
    lines = log.wait(6 if stock else 9)
    assert [line for line in lines if not line.endswith(": acme acme")] == []


def test_a_block_that_a_signal_receiver_opens_covers_the_job(app, start_worker, log, stock):
    app.conf.strategies_fair_share = True
    start_worker(project="tests.publishing.threads_project", stock=stock)
    app.send_task("in_block", headers={"fair_key": "acme"})
    assert log.wait(1) == ["block: bolt bolt"]
