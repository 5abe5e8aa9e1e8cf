"""A worker that hands a job back leaves it to the other idle workers for a moment."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.exceptions import Reject

from celery_strategies.consumer import mixin, slot
from celery_strategies.consumer.slot import HOLD_OFF_INTERVAL, HOLD_OFF_TIME
from tests.support.project import LOG
from tests.support.waiting import wait_until

ENDINGS = ["retry", "reject"]


@pytest.fixture
def hand_back(app, redis):
    """Return a task that logs its attempts, and hands its job back on the first."""

    @app.task(bind=True, acks_late=True, shared=False)
    def hand_back(self, ending, **options):
        is_first = not (self.request.retries or self.request.delivery_info["redelivered"])
        redis.client.rpush(LOG, "first" if is_first else "second")
        if is_first:
            raise (
                self.retry(**{"countdown": 0, **options})
                if ending == "retry"
                else Reject(requeue=True)
            )

    return hand_back


@pytest.fixture
def start_idle(make_worker, clock, monkeypatch):
    """Start an in-process worker whose two slots have found nothing to do. Their sleeps are only recorded."""
    for module in (mixin, slot):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=clock.time, sleep=Mock()))

    def start(**settings):
        worker = make_worker(slots=2, **settings)
        worker.drain()
        return worker

    return start


@pytest.mark.parametrize("fair_share", [None, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_no_slot_takes_the_job_back_before_another_worker(
    hand_back, start_idle, log, ending, fair_share
):
    other, worker = (start_idle(strategies_fair_share=fair_share) for _ in range(2))
    hand_back.delay(ending)
    for index in (0, 0, 1):
        assert worker.step(index)
    assert log.read() == ["first"]
    assert [call.args for call in slot.time.sleep.mock_calls] == [
        pytest.approx((HOLD_OFF_TIME,), abs=1e-4)
    ] * 2
    other.drain()
    assert log.read() == ["first", "second"]


@pytest.mark.parametrize("ending", ENDINGS)
def test_the_worker_runs_the_job_if_no_other_has_taken_it(
    hand_back, start_idle, clock, log, ending
):
    _, worker = start_idle(), start_idle()
    hand_back.delay(ending)
    worker.step()
    assert worker.step()  # Otherwise the slot would wait for a wakeup, which has passed.
    clock.advance(2 * HOLD_OFF_TIME)
    worker.step()
    assert log.read() == ["first", "second"]


def test_the_ack_is_not_delayed_and_frees_the_group_for_the_retry(hand_back, start_idle, log):
    other, worker = (start_idle(strategies_group_mode="fifo") for _ in range(2))
    hand_back.apply_async(("retry",), headers={"group_key": "a"})
    worker.step()
    worker.step()
    assert log.read() == ["first"]
    other.step()
    assert log.read() == ["first", "second"]


def test_the_events_of_a_job_are_sent_before_its_slot_sleeps(hand_back, start_idle, monkeypatch):
    """Otherwise ``task-retried`` would follow the other worker's ``task-succeeded``, and monitors would show RETRY."""
    _, worker = start_idle(), start_idle()
    hand_back.delay("retry")
    worker.step()
    calls = Mock()
    monkeypatch.setattr(worker.runner, "flush_events", calls.flush_events)
    monkeypatch.setattr(worker.slots[0].slot, "sleep", calls.sleep)
    worker.step()
    assert [call[0] for call in calls.mock_calls] == ["flush_events", "sleep"]


def test_jobs_that_are_handed_back_during_or_soon_after_a_hold_off_start_no_other(
    start_idle, clock
):
    _, worker = start_idle(), start_idle()
    state, ends = worker.context.table.worker, set()
    for step in range(100):  # Two and a half intervals.
        worker.slots[step % 2].slot.start_hold_off()
        ends.add(state.hold_off_ends_at)
        clock.advance(HOLD_OFF_INTERVAL / 40)
    assert len(ends) == 3


@pytest.mark.parametrize("single_active", [False, True])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_worker_does_not_hold_off_if_no_other_could_run_the_job(
    hand_back, start_idle, send, log, ending, single_active
):
    if single_active:
        start_idle(strategies_single_active_consumer=["jobs"])
    worker = start_idle()
    send("a")
    worker.step()
    worker.step()
    worker.run_sidecar()  # The heartbeat reports the lock.
    hand_back.delay(ending)
    worker.step()
    worker.step()
    assert log.read() == ["a", "first", "second"]


def test_a_retry_with_a_countdown_starts_no_hold_off(hand_back, start_idle, send, log):
    _, worker = start_idle(), start_idle()
    hand_back.delay("retry", countdown=60)
    worker.step()
    send("a")
    worker.step()
    worker.step()
    assert log.read() == ["first", "a"]


@pytest.mark.parametrize(
    ("pool", "ending"), [("prefork", "retry"), ("asyncio", "retry"), ("gevent", "reject")]
)
def test_a_job_that_is_handed_back_runs_on_the_other_worker(app, start_worker, log, pool, ending):
    options = {"project": "tests.sidecar.hold_off_project", "pool": pool}
    workers = [start_worker(**options) for _ in range(2)]
    wait_until(
        lambda: all(worker.open_table().worker.has_competitors for worker in workers),
        "the workers know of each other",
    )
    app.send_task("picky", (ending,))
    first, second = log.wait(2)
    assert first != second
    # The other worker may also win by luck.
    state = next(worker for worker in workers if worker.name == first).open_table().worker
    wait_until(lambda: state.hold_off_ends_at, "the first worker holds off")
