"""Which endings of a job make a worker leave the next job to others. ``test_waker.py`` shows how it does that."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from celery.exceptions import Reject
from celery.signals import before_task_publish

from celery_strategies.ipc.table import Phase
from celery_strategies.worker.pools.base import SlotPool


@pytest.fixture
def end_with(app):
    """Return a task that ends in the way that its argument names."""

    @app.task(bind=True, acks_late=True, throws=(KeyError,), shared=False)
    def end_with(self, ending):
        if ending == "retry":
            raise self.retry(countdown=60)
        if ending == "reject" and not self.request.delivery_info["redelivered"]:
            raise Reject(requeue=True)
        if ending in ("failure", "expected"):
            raise OSError if ending == "failure" else KeyError

    return end_with


@pytest.mark.parametrize("ending", ["failure", "retry", "reject", "unknown task", "invalid"])
def test_a_job_that_fails_or_is_handed_back_is_a_setback_until_another_succeeds(
    app, redis, end_with, make_worker, ending
):
    worker = make_worker()
    state = worker.context.table.worker
    if ending == "invalid":
        redis.client.lpush("jobs", "no message")
    else:
        app.send_task("new" if ending == "unknown task" else end_with.name, (ending,))
    assert worker.step()
    assert state.has_had_setback
    end_with.delay("success")
    worker.drain()
    assert not state.has_had_setback


@pytest.mark.parametrize("has_had_setback", [False, True])
def test_a_job_that_only_has_to_wait_changes_nothing(end_with, make_worker, has_had_setback):
    worker = make_worker()
    worker.context.table.worker.has_had_setback = has_had_setback
    end_with.apply_async(("success",), countdown=60)
    assert worker.step()
    assert worker.context.table.worker.has_had_setback == has_had_setback


def test_a_retry_is_a_setback_before_it_can_wake_another_slot(end_with, make_worker):
    worker, seen = make_worker(), []
    end_with.delay("retry")

    def record(**_):
        seen.append(worker.context.table.worker.has_had_setback)

    before_task_publish.connect(record)
    try:
        assert worker.step()
    finally:
        before_task_publish.disconnect(record)
    assert seen == [True]


def test_an_expected_exception_is_no_setback(end_with, make_worker):
    worker = make_worker()
    end_with.delay("expected")
    assert worker.step()
    assert not worker.context.table.worker.has_had_setback


@pytest.mark.parametrize("phase", [Phase.IDLE, Phase.RUNNING, Phase.FINISHED])
def test_a_slot_that_exits_is_a_setback_only_during_a_job(make_worker, phase):
    table = make_worker().context.table
    table.phases[0] = phase
    SlotPool.supervise(Mock(table=table, slots={0: Mock(is_alive=lambda: False)}))
    assert table.worker.has_had_setback == (phase == Phase.RUNNING)
