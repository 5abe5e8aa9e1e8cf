"""``with tenant(...)`` and ``current_tenant()``."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
from contextvars import copy_context
from types import SimpleNamespace

import pytest
from celery import chain, chord, group
from greenlet import greenlet

from celery_strategies import (
    NO_TENANT,
    FairShareError,
    Tenant,
    current_tenant,
    publish,
    tenant,
    unique,
)
from celery_strategies.publishing import blocks
from celery_strategies.publishing.validation import throttle


@pytest.fixture(autouse=True)
def _log_every_error():
    throttle.last_logged.clear()


@pytest.fixture
def add(make_app):
    return make_app(strategies_fair_share=True, strategies_strict=True).tasks["add"]


@pytest.fixture
def seen():
    return {}


@pytest.fixture
def note(app, seen):
    """A task that records its tenant, in an app whose tenant function always has an answer."""
    app.conf.update(strategies_fair_share=lambda _: "function", task_default_queue="jobs")

    @app.task(name="note", shared=False)
    def note(label):
        seen[label] = current_tenant()
        if label == "failing":
            raise ValueError(label)

    return note


def get_names(broker):
    return [name for name, _ in broker.get_tenants()]


def test_blocks_nest_and_end_even_with_an_exception(add, broker):
    with tenant("acme"):
        for inner in (42, None, NO_TENANT):
            with tenant(inner):
                add.delay()
        with pytest.raises(ZeroDivisionError), tenant("bolt"):
            add(1 / 0)
        add.delay()
    add.delay()
    assert get_names(broker) == ["42", "acme", None, "acme", None]


def test_a_block_takes_a_weight_and_a_concurrency(add, broker):
    with tenant(Tenant(7, weight=3, concurrency="25%")):
        add.delay()
        assert current_tenant() == "7"
    [message] = broker.get_messages()
    assert (message.tenant, message.headers["fair_concurrency"]) == (("7", 3), "25%")
    assert current_tenant() is None


def test_a_block_comes_after_a_header_and_before_the_function_and_sets_no_group(make_app, broker):
    app = make_app(strategies_fair_share=lambda _: "function", strategies_group_key=lambda _: "g")
    with tenant("block"):
        app.tasks["add"].apply_async(headers={"fair_key": "header"})
        app.send_task("unknown")
    with tenant(None):
        app.tasks["add"].delay()
    assert get_names(broker) == ["header", "block", "function"]
    assert {message.headers["group_key"] for message in broker.get_messages()} == {"g"}


def test_an_invalid_value_is_reported_when_a_job_is_published(add):
    with tenant(""):
        assert current_tenant() is None
        with pytest.raises(FairShareError, match=r"tenant\(\) was given '' for task add: a tenant"):
            add.delay()


@pytest.mark.parametrize("settings", [{}, {"strategies_priority_levels": 1}])
def test_a_block_without_fair_share_is_an_error(make_app, broker, caplog, settings):
    with tenant("acme"):
        make_app(**settings).tasks["add"].delay()
        strict = make_app(**settings, strategies_strict=True).tasks["add"]
        with pytest.raises(FairShareError, match="Set strategies_fair_share = True"):
            strict.delay()
        with tenant(NO_TENANT):
            strict.delay()
    assert "was given 'acme' for task add, but fair share is off" in caplog.text
    assert get_names(broker) == [None, None]


@pytest.mark.parametrize(("fair_share", "jobs"), [(True, 2), (False, 3)])
def test_unique_jobs_of_two_blocks_are_never_merged(make_app, fair_share, jobs):
    task = unique()(make_app(strategies_fair_share=fair_share).tasks["add"])
    ids = set()
    for name in ("acme", "bolt", "acme"):
        with tenant(name):
            ids.add(task.delay().id)
    assert len(ids) == jobs


def test_threads_and_greenlets_have_their_own_blocks():
    found = []

    def run():
        found.append(current_tenant())
        tenant("inner").__enter__()

    with tenant("acme"):
        thread = threading.Thread(target=run)
        thread.start()
        thread.join()
        greenlet(run).switch()
        # On free-threaded Python, a thread begins with a copy of the context.
        inherited = "acme" if getattr(sys.flags, "thread_inherit_context", False) else None
        assert (found, current_tenant()) == ([inherited, None], "acme")


def test_coroutines_have_their_own_blocks_and_publish_uses_them(add, broker):
    async def send(name, own, other):
        with tenant(name):
            own.set()
            await other.wait()
            await publish(add.s(name), add.s(name))

    async def main():
        first, second = asyncio.Event(), asyncio.Event()
        await asyncio.gather(send("acme", first, second), send("bolt", second, first))

    asyncio.run(main())
    pairs = sorted((each.args[0], each.tenant[0]) for each in broker.get_messages())
    assert pairs == [("acme", "acme")] * 2 + [("bolt", "bolt")] * 2


def test_an_abandoned_generator_does_not_bring_back_an_old_tenant():
    def generate():
        with tenant("generator"):
            yield

    with tenant("old"):
        next(abandoned := generate())
    with tenant("new"):
        abandoned.close()
        assert current_tenant() == "new"


def test_closing_a_generator_leaves_the_blocks_that_were_opened_after_its_own(monkeypatch):
    found, connection = [], SimpleNamespace(alias="default", run_on_commit=[])
    monkeypatch.setattr(blocks, "_get_django_connections", lambda: [connection])

    def on_commit():
        connection.run_on_commit.append((set(), lambda: found.append(current_tenant())))

    def generate():
        with tenant("generator"):
            on_commit()
            yield

    next(abandoned := generate())
    with tenant("acme"):
        on_commit()
        abandoned.close()  # As the garbage collector may do at any time.
        assert current_tenant() == "acme"
    for _, callback in connection.run_on_commit:
        callback()
    assert (found, current_tenant()) == (["generator", "acme"], None)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_starts_outside_all_blocks():
    """A pool that forks on first use would otherwise keep its first caller's tenant for all others."""
    with tenant("acme"):
        if (pid := os.fork()) == 0:
            os._exit(current_tenant() is not None)
        assert (os.waitpid(pid, 0)[1], current_tenant()) == (0, "acme")


def test_a_block_is_not_a_decorator_which_would_miss_a_coroutine():
    assert not callable(tenant("acme"))


@pytest.mark.parametrize("value", ["acme", NO_TENANT])
@pytest.mark.parametrize("protocol", [1, 2])
def test_a_block_covers_every_step_of_a_canvas(app, note, seen, make_worker, value, protocol):
    app.conf.task_protocol = protocol
    step, own = note.si, {"fair_key": "own"}
    with tenant(value):
        chain(step("a"), step("own").set(headers=own), group(step("b"), step("c")), step("d"))()
        chord([step("e"), step("f") | step("g")], step("h") | step("i"))()
        step("j").apply_async(link=step("k").set(link=[step("l")]))
        step("failing").apply_async(link_error=step("m"))
    make_worker().drain()
    expected = None if value is NO_TENANT else value
    assert seen == {**dict.fromkeys([*"abcdefghijklm", "failing"], expected), "own": "own"}


def test_a_block_leaves_the_header_of_a_linked_canvas_and_does_not_change_signatures(
    note, seen, make_worker
):
    linked = [group(note.si("own")).set(headers={"fair_key": "own"}), note.si("b")]
    before = json.dumps(linked)
    with tenant("acme"):
        note.apply_async(["a"], link=linked)
    assert json.dumps(linked) == before
    make_worker().drain()
    assert seen == {"a": "acme", "own": "own", "b": "acme"}


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_block_covers_the_body_of_a_chord_that_is_polled(make_app, broker, tmp_path, protocol):
    backend = f"file://{tmp_path}"
    app = make_app(strategies_fair_share=True, result_backend=backend, task_protocol=protocol)
    with tenant("acme"):
        chord([app.tasks["add"].si()], app.tasks["add"].si())()
    [(_, body)] = [each.args for each in broker.get_messages() if each.args]
    assert body["options"]["headers"] == {"fair_key": "acme", "fair_inherited": True}


def test_a_job_fans_out_to_other_tenants_but_its_retry_keeps_its_own(app, note, seen, make_worker):
    @app.task(bind=True, shared=False)
    def fan_out(self):
        seen[self.request.retries] = current_tenant()
        with tenant("bolt"):
            note("direct")
            note.delay("child")
            if not self.request.retries:
                self.retry(countdown=0)

    with tenant("acme"):
        fan_out.delay()
    make_worker().drain()
    assert seen == {0: "acme", 1: "acme", "direct": "bolt", "child": "bolt"}


def test_a_block_that_a_job_leaves_open_does_not_reach_the_next_job(app, note, seen, make_worker):
    @app.task(shared=False)
    def leak():
        tenant("leaked").__enter__()

    @app.task(shared=False)
    def start_thread():
        thread = threading.Thread(target=copy_context().run, args=(note.delay, "from a thread"))
        thread.start()
        thread.join()

    leak.delay()
    start_thread.delay()
    note.delay("next")
    make_worker().drain()
    assert seen == {"next": "function", "from a thread": "function"}


def test_outside_our_worker_a_job_also_sees_only_its_own_blocks(add):
    @add.app.task(shared=False)
    def leak():
        tenant("leaked").__enter__()

    read = add.app.task(current_tenant, name="read", shared=False)
    context = copy_context()
    context.run(leak.apply)
    assert context.run(read.apply, headers={"fair_key": "acme"}).get() == "acme"


def test_an_async_task_reads_its_tenant_and_opens_blocks(app, note, seen, make_worker):
    @app.task(shared=False)
    async def fan_out():
        seen["own"] = current_tenant()
        with tenant("bolt"):
            await publish(note.s("child"))

    fan_out.delay()
    make_worker().drain()
    assert seen == {"own": "function", "child": "bolt"}


def test_a_job_whose_tenant_is_unresolved_does_not_report_its_parents(app, note, seen, make_worker):
    @app.task(shared=False)
    def parent():
        with tenant(""):
            note.delay("child")

    parent.delay()
    make_worker().drain()
    assert seen == {"child": None}


def test_a_block_that_ends_in_another_context_warns():
    """FastAPI runs each half of a plain dependency in a new copy of the context."""

    def use_tenant():
        with tenant("acme"):
            yield

    dependency = use_tenant()
    copy_context().run(next, dependency)
    assert current_tenant() is None
    with pytest.warns(RuntimeWarning, match="make that dependency `async def`"):
        copy_context().run(list, dependency)


def test_a_generator_whose_block_has_ended_with_the_enclosing_one_does_not_warn(recwarn):
    def generate():
        with tenant("acme"):
            yield

    generator = generate()
    with tenant("bolt"):
        next(generator)
    assert list(generator) == []
    assert not recwarn
