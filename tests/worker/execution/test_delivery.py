"""Code that outlives its job still sees that job, and cannot affect the slot's next one."""

from __future__ import annotations

import gc
import weakref
from contextvars import copy_context

import pytest
from celery import Task, signals
from celery.exceptions import Retry

from celery_strategies import Backoff, fencing_token, limit
from celery_strategies.consumer.outcomes import Finished, Requeued
from celery_strategies.worker.execution.current import current_delivery
from tests.support.records import get_records
from tests.support.waiting import sleep


def test_a_copy_of_the_context_keeps_its_own_job(app, make_worker):
    contexts = []

    @app.task(name="remember", shared=False)
    def remember():
        contexts.append(copy_context())

    for queue in ("ledger", "jobs"):
        remember.apply_async(queue=queue, task_id=queue)
    make_worker("ledger,jobs", strategies_single_active_consumer=["ledger"]).drain()
    assert [each[current_delivery].request.id for each in contexts] == ["ledger", "jobs"]
    assert [each.run(fencing_token) is not None for each in contexts] == [True, False]


def test_a_job_that_runs_in_an_older_context_is_still_the_current_one(app, make_worker):
    """An ``asyncio.Runner`` that several jobs use keeps the context of its first use."""
    contexts, has_token = [], []

    @app.task(name="reuse", shared=False)
    def reuse():
        contexts.append(copy_context())
        has_token.append(contexts[0].run(fencing_token) is not None)

    for queue in ("jobs", "ledger"):
        reuse.apply_async(queue=queue)
    make_worker("jobs,ledger", strategies_single_active_consumer=["ledger"]).drain()
    assert has_token == [False, True]


def test_an_async_task_can_override_update_state(app, make_worker):
    class Reporting(Task):
        async def update_state(self, **fields):
            return fields

    @app.task(name="report", shared=False, base=Reporting, bind=True, ignore_result=False)
    async def report(self):
        return await self.update_state(done=1)

    result = report.delay()
    make_worker().drain()
    assert result.result == {"done": 1}


def test_a_settled_delivery_cannot_end_the_next_job_of_its_slot(app, redis, make_worker):
    deliveries = []

    @app.task(name="hold", shared=False, acks_late=True)
    def hold():
        deliveries.append(current_delivery.get())
        sleep(60)

    hold.delay()
    hold.delay()
    worker = make_worker()
    worker.step()
    worker.finish()
    worker.step()
    first, second = deliveries
    first.reject(requeue=True)
    assert (type(first.outcome), second.outcome, second.is_acked) == (Finished, None, False)
    assert (redis.client.llen("jobs"), len(get_records(redis, "running"))) == (0, 1)
    second.reject(requeue=True)
    worker.finish()
    assert (type(second.outcome), redis.client.llen("jobs")) == (Requeued, 1)


def test_a_finished_job_is_freed_without_the_garbage_collector(app, make_worker, redis):
    references = []

    @app.task(name="remember", shared=False)
    def remember():
        references.append(weakref.ref(current_delivery.get()))

    remember.delay()
    worker = make_worker()
    redis.client.script_flush()  # The error for an unknown script must not keep the job alive either.
    gc.disable()
    try:
        worker.step()
        assert references[0]() is None
    finally:
        gc.enable()


def test_a_job_does_not_start_if_the_lease_was_lost_after_its_fetch(make_worker, send, log):
    worker = make_worker()

    def lose_lease(**_):
        signals.task_received.disconnect(lose_lease)
        worker.context.store.unregister(worker.context.worker_id, stages={})

    signals.task_received.connect(lose_lease)
    send("a", expires=600)  # So that its slot acks it. See test_prompt_jobs.py for the others.
    worker.step()
    assert log.read() == []
    worker.drain()
    assert log.read() == ["a"]


def test_a_job_that_runs_out_of_memory_is_delivered_again(app, make_worker):
    attempts = []

    @app.task(name="greedy", shared=False, acks_late=True, bind=True)
    def greedy(self):
        attempts.append(self.request.delivery_info["redelivered"])
        if len(attempts) == 1:
            raise MemoryError

    greedy.delay()
    make_worker().drain()
    assert attempts == [False, True]


class RetryingBackoff(Backoff, Retry):
    """An app's own subclass, which is a ``Retry`` already."""


@pytest.mark.parametrize(
    ("error", "name", "others_run"),
    [
        (Backoff, "crm", ["mail"]),
        (RetryingBackoff, "mail", ["crm"]),
        (Backoff, "unknown", ["crm", "mail"]),
    ],
)
def test_a_backoff_suspends_the_limit_that_it_names_or_else_its_task(
    app, make_worker, caplog, error, name, others_run
):
    ran = []

    @app.task(name="both", shared=False)
    @limit(to=5, name="crm")
    @limit(to=5, name="mail")
    def both():
        ran.append("both")
        raise error(60, limit=name)

    both.delay()
    for own in ("crm", "mail"):

        @app.task(name=own, shared=False, bind=True)
        @limit(to=5, name=own)
        def single(self):
            ran.append(self.name)

        single.delay()
    make_worker().drain()
    assert ran == ["both", *others_run]
    assert ("has no limit unknown to back off" in caplog.text) == (name == "unknown")


def test_a_job_that_has_ended_grants_no_backoff(app, make_worker):
    """Its ``max_backoff`` would never be reached, because it is a later job that backs off."""
    contexts = []

    @app.task(name="remember", shared=False)
    def remember():
        contexts.append(copy_context())

    remember.delay()
    make_worker().drain()
    assert not isinstance(contexts[0].run(Backoff, 1), Retry)
