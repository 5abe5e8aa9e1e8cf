"""An eager job has the tenant that a published one would have."""

from __future__ import annotations

import asyncio

import pytest
from celery import Celery, chord, group

from celery_strategies import (
    NO_TENANT,
    FairShareError,
    ImproperlyConfigured,
    checkpointed,
    current_tenant,
    limit,
    tenant,
)


@pytest.fixture
def app():
    with Celery("proj", broker="redis://127.0.0.1:1/0", set_as_current=False) as app:
        app.conf.task_always_eager = app.conf.task_eager_propagates = True
        app.conf.strategies_fair_share = lambda job: job.argument("org")
        yield app


@pytest.fixture
def seen():
    return []


@pytest.fixture
def work(app, seen):
    @app.task(name="work", shared=False, bind=True)
    def work(self, org=None, then=None):
        seen.append(current_tenant())
        if then == "retry" and not self.request.retries:
            raise self.retry(kwargs={"org": "other"}, throw=False)
        if then == "publish":
            work.delay()
        return self.request.headers

    return work


def test_the_task_sees_its_tenant(work):
    assert work.delay(org="acme").get() == {"fair_key": "acme"}
    assert work.apply(["acme"], {}, headers={"a": 1}).get() == {"fair_key": "acme", "a": 1}
    assert work.apply(["acme"], headers={"fair_key": 7}).get() == {"fair_key": "7"}
    with tenant(("bolt", 2)):
        assert work.delay("acme").get() == {"fair_key": "bolt", "fair_weight": 2}


def test_the_tenant_function_sees_the_routed_job(app, work):
    app.conf.task_routes = {"work": {"queue": "reports"}}
    app.conf.strategies_fair_share = lambda job: f"{job.id} {job.queue} {job.priority}"
    assert work.apply_async(task_id="a", priority=3).get() == {"fair_key": "a reports 3"}
    assert work.apply(task_id="b", queue="other").get() == {"fair_key": "b other None"}


def test_a_router_function_is_not_called(app, work):
    calls = []
    app.conf.task_routes = [lambda *_, **__: calls.append(1), {"work": {"queue": "reports"}}]
    app.conf.strategies_fair_share = lambda job: job.queue
    assert (work.delay().get(), calls) == ({"fair_key": "reports"}, [])


def test_a_job_without_a_tenant_does_not_see_that_of_the_job_around_it(app, work, seen):
    @app.task(shared=False)
    def outer(org):
        with tenant(NO_TENANT):
            work.delay(then="publish")

    outer.delay("acme")
    assert seen == [None, None]


def test_an_unknown_queue_is_no_error(app, work):
    app.conf.task_create_missing_queues = False
    assert work.apply_async(["acme"], queue="unknown").get() == {"fair_key": "acme"}


def test_strict_raises_for_a_broken_tenant_function(app, work, seen, caplog):
    app.conf.strategies_fair_share = lambda job: job.kwargs["org"]
    work.delay()
    assert "Publishing a job without its tenant" in caplog.text
    app.conf.strategies_strict = True
    with pytest.raises(FairShareError, match="KeyError"):
        work.delay()
    assert seen == [None]


def test_strict_raises_for_an_invalid_setting_and_for_a_block_without_fair_share(app, work):
    app.conf.update(strategies_strict=True, strategies_fair_share=None)
    with pytest.raises(FairShareError, match="fair share is off"), tenant("acme"):
        work.delay()
    app.conf.strategies_pool = "thread"
    with pytest.raises(ImproperlyConfigured, match="strategies_pool"):
        work.apply()


def test_an_app_without_fair_share_is_unaffected(app, work):
    app.conf.strategies_fair_share = None
    assert work.delay("acme").get() is None


def test_a_child_inherits(work, seen):
    work.delay("acme", "publish")
    work.delay()
    assert seen == ["acme", "acme", None]


def test_a_retry_keeps_its_tenant(app, work, seen):
    app.conf.task_eager_propagates = False
    work.delay(org="acme", then="retry")
    assert seen == ["acme", "acme"]


def test_a_block_covers_the_callbacks(work, seen):
    with tenant("acme"):
        work.apply_async(link=work.si("bolt"))
    assert seen == ["acme", "acme"]


def test_a_step_inherits_from_the_previous_step_but_not_from_its_siblings(work, seen):
    (work.si("acme") | work.si() | group(work.si("bolt"), work.si())).delay()
    assert seen == ["acme", "acme", "bolt", "acme"]
    seen.clear()
    chord([work.si("acme"), work.si("acme")], work.si()).delay()
    group(work.si("bolt"), work.si()).delay()
    assert seen == ["acme", "acme", "acme", "bolt", None]


def test_the_body_of_a_chord_over_several_tenants_inherits_from_the_step_before(work, seen):
    chord([work.si("acme"), work.si("bolt") | work.si()], work.si()).delay()
    assert seen == ["acme", "bolt", "bolt", None]
    (work.si("coil") | chord([work.si("acme"), work.si("bolt")], work.si())).delay()
    assert seen[-1] == "coil"


def test_the_members_of_a_nested_group_do_not_inherit_from_each_other(work, seen):
    group(work.si("acme") | work.si() | group(work.si("bolt"), work.si()), work.si()).delay()
    assert seen == ["acme", "acme", "bolt", "acme", None]


def test_chunks_have_the_tenant_of_their_calls(work, seen):
    work.starmap([("acme",)] * 2).delay()
    work.chunks([("bolt",), ("coil",)], 1).apply_async()
    assert seen == ["acme", "acme", "bolt", "coil"]


def test_a_job_ignores_its_limits_and_runs_through_its_checkpoints(app, seen):
    @app.task(shared=False, resumable=True)
    @limit(to=1, rate="1/d")
    def count(org):
        seen.extend(checkpointed(range(2)))

    count.delay("acme")
    count.delay("acme")
    assert seen == [0, 1, 0, 1]


def test_the_result_of_an_async_task_is_a_coroutine_to_await(app):
    @app.task(shared=False)
    async def greet():
        return "hello"

    assert asyncio.run(greet.delay().get()) == "hello"
