"""An error never files a job under a guess: the job has no tenant, and a call without its group raises."""

from __future__ import annotations

import functools

import pytest
from celery import chord
from celery.app.task import Context

from celery_strategies import FairShareError, current_tenant, tenant
from celery_strategies.contrib.topics import EventBus
from celery_strategies.publishing.batch import publish_batch
from tests.support.waiting import wait_until


def get_name(job):
    name = job.argument("name")
    if name == "raises":
        raise ConnectionError("the cache is down")
    return {"id": 7} if name == "invalid" else name


GROUPS = {"strategies_group_mode": "fifo", "strategies_group_key": get_name}


@pytest.fixture
def seen():
    """The name, the tenant's header, the current tenant and the group of each job of ``note``."""
    return []


@pytest.fixture
def note(app, seen):
    @app.task(bind=True, shared=False, lazy=False, ignore_result=False)
    def note(self, name=None, fail=False):
        headers = self.request.headers or {}
        seen.append((name, headers.get("fair_key"), current_tenant(), headers.get("group_key")))
        if fail:
            raise ValueError

    return note


@pytest.fixture
def run_in_job(app, make_worker):
    """Call a function in a job of acme, and run the jobs that it publishes."""

    def run(function, **settings):
        @app.task(shared=False, lazy=False)
        def job(name):
            function()

        worker = make_worker(**settings)
        job.delay("acme")
        worker.drain()

    return run


@pytest.mark.parametrize("name", ["raises", "invalid"])
def test_a_job_has_no_tenant_after_an_error_and_nor_has_its_next_step(run_in_job, note, seen, name):
    run_in_job((note.si(name) | note.si()).delay, strategies_fair_share=get_name)
    assert seen == [(name, None, None, None), (None, None, None, None)]


def test_a_job_for_which_the_function_returns_none_inherits(run_in_job, note, seen):
    run_in_job(note.delay, strategies_fair_share=get_name)
    assert seen == [(None, "acme", "acme", None)]


def test_an_invalid_block_or_header_is_not_replaced_by_the_parents_tenant(run_in_job, note, seen):
    def publish():
        with tenant({"id": 7}):
            note.delay()
        note.apply_async(headers={"fair_key": {"id": 7}})

    run_in_job(publish, strategies_fair_share=get_name)
    assert seen == [(None, None, None, None)] * 2


def test_an_event_has_no_tenant_after_an_error(app, run_in_job, seen):
    bus = EventBus(app)

    @bus.on("order.paid", queue="jobs")
    def handle(*_, **__):
        seen.append((app.current_task.request.headers.get("fair_key"), current_tenant()))

    run_in_job(
        lambda: bus.publish("order.paid", {}),
        strategies_fair_share=get_name,
        strategies_event_fair_share=lambda *_: 1 / 0,
    )
    assert seen == [(None, None)]


@pytest.mark.parametrize("names", [(None, "raises"), ("raises", None)])
def test_the_tenant_of_a_chords_body_does_not_depend_on_when_such_a_member_ends(
    run_in_job, note, seen, names
):
    run_in_job(
        lambda: chord(map(note.si, names), note.si()).delay(), strategies_fair_share=get_name
    )
    assert seen[2:] == [(None, "acme", "acme", None)]


@pytest.mark.parametrize("is_eager", [False, True])
@pytest.mark.parametrize(
    ("name", "message"),
    [("raises", "the cache is down"), ("invalid", "a group must be"), ("", "must not be empty")],
)
def test_a_call_whose_group_cannot_be_computed_raises(
    app, redis, note, seen, name, message, is_eager
):
    app.conf.update(GROUPS, task_always_eager=is_eager)
    for signature in (note.s(name), note.si(name) | note.si("next")):
        with pytest.raises(FairShareError, match=message):
            signature.delay()
    assert (redis.client.llen("jobs"), seen) == (0, [])


def test_a_batch_with_such_a_call_publishes_nothing(app, redis, note):
    app.conf.update(GROUPS)
    with pytest.raises(FairShareError):
        publish_batch([note.s("good"), note.s("raises")])
    assert redis.client.llen("jobs") == 0


def test_a_call_raises_if_the_key_function_cannot_be_imported(app, redis, note):
    app.conf.update(GROUPS, strategies_group_key="no.such:function")
    with pytest.raises(FairShareError, match=r"strategies_group_key = 'no\.such:function'"):
        note.delay("good")
    note.apply_async(headers={"group_key": "good"})
    assert redis.client.llen("jobs") == 1


def test_each_call_raises_if_the_argument_of_its_group_cannot_be_found(app, redis):
    def add_session(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function("session", *args, **kwargs)

        return wrapper

    @app.task(shared=False, typing=False)
    @add_session
    def change(session, name): ...

    app.conf.update(GROUPS)
    for _ in range(2):
        with pytest.raises(FairShareError, match="Pass name by keyword"):
            change.delay("good")
    change.delay(name="good")
    assert redis.client.llen("jobs") == 1


def test_the_tasks_of_celery_and_of_other_services_are_published(app, redis, note):
    app.conf.update(GROUPS)
    app.send_task("mailer.send", ["ann"])
    app.send_task("mailer.send", kwargs={"name": "raises"})
    note.starmap([("raises",)]).delay()
    assert redis.client.llen("jobs") == 3


@pytest.mark.parametrize("is_eager", [False, True])
def test_later_steps_run_without_a_group(app, make_worker, note, seen, is_eager):
    worker = make_worker(**GROUPS, task_always_eager=is_eager)
    first, bad = note.si("a"), note.si("raises")
    results = [
        (first.clone() | bad.clone()).delay(),
        first.clone().apply_async(link=bad.clone()),
        chord([first.clone()], bad.clone()).delay(),
    ]
    worker.drain()
    assert [result.state for result in results] == ["SUCCESS"] * 3
    assert [group for name, *_, group in seen if name == "raises"] == [None] * 3


def test_an_errback_is_published_also_from_outside_a_job(app, make_worker, note, seen):
    worker = make_worker(**GROUPS)
    note.apply_async(kwargs={"fail": True}, link_error=note.si("raises"))
    request = Context(id="lost", errbacks=[note.si("raises")], delivery_info={})
    app.backend.mark_as_failure("lost", ValueError(), request=request)
    worker.drain()
    assert [name for name, *_ in seen].count("raises") == 2


STOCK_PROJECT = """
import celery_strategies
from tests.support.project import app

app.conf.update(strategies_group_mode="fifo", strategies_group_key=lambda job: job.kwargs["order"])

@app.task(name="parent", ignore_result=False)
def parent(order):
    try:
        app.tasks["work"].delay("own")
    except celery_strategies.FairShareError:
        return "raised"
"""


@pytest.mark.slow
def test_a_stock_worker_raises_for_an_own_call_but_publishes_a_next_step(
    app, start_worker, log, tmp_path
):
    (tmp_path / "proj.py").write_text(STOCK_PROJECT)
    start_worker(stock=True, pool="solo", project="proj")
    result = app.send_task("parent", kwargs={"order": 1})
    wait_until(result.ready, "the job has ended")
    assert result.result == "raised"
    (app.tasks["work"].si("first") | app.tasks["work"].si("next")).delay()
    assert log.wait(2) == ["first", "next"]
