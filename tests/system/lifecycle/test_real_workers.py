"""The parts of ``docs/operate/lifecycle.md`` that depend on the pool, and Celery's calls beside a stock worker."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

from celery_strategies import Client, JobSelector, setup
from tests.support.waiting import wait_until

PROJECT = "tests.system.lifecycle.workers_project"
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet", "asyncio")


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project=PROJECT)


@pytest.fixture
def client(app):
    with closing(Client(app)) as client:
        yield client


@pytest.fixture
def gate(tmp_path):
    """The jobs of ``held`` end when this file exists."""
    return tmp_path / "gate"


@pytest.fixture
def held(app, gate):
    def build(name, ending="return", pool="prefork", **options):
        task = "held_async" if pool == "asyncio" else "held"
        return app.signature(task, [name, str(gate), ending], **options)

    return build


def revoke(app, task_id, **options):
    assert app.control.revoke(task_id, reply=True, limit=1, timeout=20, **options)


def get_cleanups(gate):
    """Return the calls of ``after_return``."""
    path = gate.with_name("after_return")
    return path.read_text().splitlines() if path.exists() else []


def wait_for_state(app, task_id, state):
    wait_until(lambda: app.backend.get_state(task_id) == state, f"{task_id} is {state}")


@pytest.mark.parametrize(
    ("pool", "ending"),
    [(pool, ending) for pool in POOLS for ending in ("return", "raise", "retry", "replace")]
    + [("prefork", ending) for ending in ("crash", "exit", "checkpoint")],
)
def test_a_cancelled_job_starts_nothing_however_it_ends(
    app, shared_worker, client, held, gate, send, log, pool, ending
):
    work = app.tasks["work"].si
    first = held("a", ending, pool, link=[work("callback")], link_error=[work("errback")])
    last = (first | work("step")).delay()
    log.wait(1)
    assert client.cancel(JobSelector(ids=[last.parent.id])).running == 1
    gate.touch()
    log.wait(2)
    wait_for_state(app, last.id, "REVOKED")
    send("next")
    assert log.wait(3) == ["a", "a done" if ending == "return" else "a revoked", "next"]
    assert last.parent.state == ("SUCCESS" if ending == "return" else "REVOKED")
    wait_until(lambda: not client.list_jobs().jobs, "no job is kept")
    assert get_cleanups(gate) == [f"a {last.parent.state}"]


@pytest.mark.parametrize("pool", ["prefork", "gevent", "asyncio"])
def test_a_cancelled_job_that_meets_its_time_limit_ends_as_cancelled(
    app, shared_worker, client, held, gate, log, pool
):
    job = held("a", pool=pool, time_limit=5).delay()
    log.wait(1)
    assert client.cancel(JobSelector(ids=[job.id])).running == 1
    assert log.wait(2) == ["a", "a revoked"]
    gate.touch()
    assert job.state == "REVOKED"
    wait_until(lambda: not client.list_jobs().jobs, "no job is kept")
    assert get_cleanups(gate) == ["a FAILURE" if pool == "gevent" else "a REVOKED"]


@pytest.mark.parametrize(
    ("pool", "ending"),
    [(pool, "return") for pool in ("prefork", "gevent", "eventlet", "asyncio")]
    + [("prefork", "ignore SIGTERM"), ("prefork", "exit at SIGTERM")],
)
def test_a_job_that_is_cancelled_by_force_cleans_up_once(
    shared_worker, client, held, gate, log, pool, ending
):
    job = held("a", ending, pool).delay()
    log.wait(1)
    assert client.cancel(job.id, terminate=True).terminated == 1
    assert get_cleanups(gate) == ["a REVOKED"]
    wait_until(lambda: "a revoked" in log.read(), "task_revoked is sent")


@pytest.mark.parametrize("pool", POOLS)
def test_a_worker_takes_no_job_once_cancel_consumer_has_replied(app, start, send, log, pool):
    start("jobs,other", pool=pool)
    options = {"reply": True, "limit": 1, "timeout": 20}
    for number in range(5):
        app.control.add_consumer("jobs")  # Celery would carry this out after the next reply.
        assert app.control.cancel_consumer("jobs", **options)
        send("held")
        send("other", queue="other")
        assert log.wait(2 * number + 1)[2 * number :] == ["other"]
        assert app.control.add_consumer("jobs", **options)
        log.wait(2 * number + 2)


def test_the_retry_of_a_job_that_is_revoked_in_a_deploy_does_not_run(
    app, start, held, gate, send, log
):
    old = start()
    job = held("a", "retry").delay()
    log.wait(1)
    revoke(app, job.id)
    old.begin_shutdown()
    gate.touch()
    old.wait()
    send("next")
    start()
    assert log.wait(3) == ["a", "a revoked", "next"]
    assert job.state == "REVOKED"


@pytest.mark.parametrize("pool", ["prefork", "gevent", "eventlet", "asyncio"])
def test_terminate_spares_the_other_jobs_with_the_same_id(
    app, start, client, held, gate, log, pool
):
    app.conf.strategies_fair_share = True
    start(pool=pool, slots=3)

    def publish(tenant):
        held(tenant, pool=pool, task_id="row-1", headers={"fair_key": tenant}).delay()

    for count, tenant in enumerate(("bolt", "acme", "cobalt"), 1):
        publish(tenant)
        log.wait(count)
    assert client.cancel(JobSelector(ids=["row-1"], tenant="acme"), terminate=True).terminated == 1
    assert log.wait(4)[3:] == ["acme revoked"]
    publish("acme")
    log.wait(5)
    gate.touch()
    assert sorted(log.wait(8)[5:]) == ["acme done", "bolt done", "cobalt done"]


def test_a_cancel_reaches_a_stock_worker_unless_that_would_hit_another_job(
    app, start, client, held, log
):
    app.conf.strategies_fair_share = True
    start(stock=True, slots=3)
    for task_id, tenant in (("shared", "acme"), ("shared", "bolt"), ("own", "acme")):
        app.tasks["late"].apply_async([task_id, 60], task_id=task_id, headers={"fair_key": tenant})
    log.wait(3)
    result = client.cancel(JobSelector(ids=["shared", "own"], tenant="acme"), terminate=True)
    assert (result.changed, result.terminated, result.unchanged_ids) == (1, 1, ["shared"])
    assert log.wait(4)[3:] == ["own revoked"]


# The same steps on both kinds of worker


def test_a_worker_remembers_a_revoked_id_until_it_restarts(app, start, stock, send, log):
    setup(app)
    worker = start(stock=stock)
    revoke(app, "a")
    send("first", task_id="a")
    assert log.wait(1) == ["first revoked"]
    worker.end()
    start(stock=stock)
    send("second", task_id="a")
    assert log.wait(2) == ["first revoked", "second"]


def test_only_our_workers_learn_of_a_revoke_from_before_their_start(app, start, stock, send, log):
    setup(app)
    send("a", task_id="a")
    app.control.revoke("a")
    start(stock=stock)
    assert log.wait(1) == ["a" if stock else "a revoked"]


def test_a_revoke_stops_each_waiting_job_with_the_id(
    app, shared_worker, stock, held, gate, send, log
):
    held("busy").delay()
    log.wait(1)
    send("a b", task_id="twice")
    revoke(app, "twice")
    gate.touch()
    assert sorted(log.wait(4)) == ["a revoked", "b revoked", "busy", "busy done"]


def test_terminate_ends_a_running_job(app, shared_worker, stock, held, log):
    job = held("a").delay()
    log.wait(1)
    revoke(app, job.id, terminate=True)
    assert log.wait(2) == ["a", "a revoked"]
    assert job.state == "REVOKED"


def test_a_second_terminate_does_not_interrupt_a_job_again(app, start, stock, held, gate, log):
    start(stock=stock)
    job = held("a", "ignore SIGTERM").delay()
    log.wait(1)
    revoke(app, job.id, terminate=True)
    log.wait(3)
    revoke(app, job.id, terminate=True)
    gate.touch()
    assert sorted(log.wait(4)) == ["SIGTERM", "a", "a done", "a revoked"]


def test_only_our_worker_lists_a_terminated_job_as_active_until_it_ends(
    app, start, stock, held, gate, log
):
    worker = start(stock=stock)
    inspect = app.control.inspect([worker.name], limit=1, timeout=20)

    def list_active():
        return [request["id"] for request in inspect.active()[worker.name]]

    job = held("a", "ignore SIGTERM").delay()
    log.wait(1)
    wait_until(list_active, "the job is active")
    revoke(app, job.id, terminate=True)
    log.wait(3)
    assert list_active() == ([] if stock else [job.id])
    gate.touch()
    wait_until(lambda: not list_active(), "no job is active")


def test_a_revoked_running_job_can_fail(app, start, stock, held, gate, log):
    start(stock=stock)
    job = held("a", "raise", link_error=[app.tasks["work"].si("errback")]).delay()
    log.wait(1)
    revoke(app, job.id)
    gate.touch()
    assert log.wait(2) == ["a", "errback"]
    assert job.state == "FAILURE"
    # Celery publishes the errback first, so another slot may have run it by now.
    assert wait_until(lambda: get_cleanups(gate), "after_return is called") == ["a FAILURE"]


def test_the_chain_of_a_revoked_running_job_goes_on(app, shared_worker, stock, held, gate, log):
    last = (held("a") | app.tasks["add"].si(1, 1)).delay()
    log.wait(1)
    revoke(app, last.parent.id)
    gate.touch()
    wait_for_state(app, last.id, "SUCCESS")
    wait_for_state(app, last.parent.id, "SUCCESS")
