"""The script calls that a job costs on an idle worker, whose sidecar and slots act only when they are woken."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from redis import ResponseError

from celery_strategies import debounce
from celery_strategies.broker.markers import MarkerConnection
from celery_strategies.consumer.sidecar import main


@pytest.mark.parametrize("acks_late", [False, True])
@pytest.mark.parametrize("fair_share", [None, True])
def test_a_job_costs_one_call_to_fetch_it_and_one_to_ack_it(
    start, send, log, fair_share, acks_late
):
    idle = start(strategies_fair_share=fair_share, task_acks_late=acks_late)
    send("later", countdown=3600)
    idle.run()
    for number in range(3):
        send(f"a{number}", tenant="a")
        assert idle.run() == ["fetch", "fetch"]
    assert len(log.wait(3)) == 3


@pytest.mark.parametrize("fair_share", [None, True])
def test_each_job_of_a_batch_wakes_one_slot(start, send, fair_share):
    idle = start(strategies_fair_share=fair_share)
    send("a b c", "jobs", "work", 60, tenant="a")
    assert idle.run() == ["fetch"] * 3
    assert idle.worker.busy_slots == [0, 1, 2]
    assert idle.context.table.worker.waits_for_marker


def test_a_rate_is_reached_while_the_jobs_keep_their_slots(start, send, clock):
    idle = start(
        strategies_fair_share=True, strategies_limits={"queues": {"jobs": {"rate": "5/s"}}}
    )
    send("a b c d", "jobs", "work", 60, tenant="a")
    for started in range(1, 5):
        idle.run()
        assert len(idle.worker.busy_slots) == started
        clock.advance(0.201)


def test_an_idle_worker_promotes_the_job_of_a_worker_that_has_left(
    start, make_worker, send, log, clock
):
    idle, leaving = start(), make_worker()
    send("soon", countdown=0.2)
    leaving.drain()
    idle.run()
    leaving.stop()
    for _ in range(10):  # Less than the time until the sidecar polls for timers.
        idle.run()
        clock.advance(0.03)
    assert log.read() == ["soon"]


def test_a_rate_is_reached_if_a_failed_job_frees_the_concurrency(app, start, send, log, clock):
    @app.task(name="fail_later", shared=False)
    def fail_later(name):
        app.tasks["work"](name, 60)
        raise ValueError(name)

    limits = {"tenants": {"a": {"rate": "5/s", "to": 1}}}
    idle = start(strategies_fair_share=True, strategies_limits=limits)
    send("a b c", "jobs", "fail_later", tenant="a")
    idle.run()
    idle.worker.finish(*idle.worker.busy_slots)
    for _ in range(10):  # Less than the time until the sidecar polls for timers.
        idle.run()
        clock.advance(0.03)
    assert log.read() == ["a", "b"]


def test_a_rate_is_reached_if_a_worker_of_another_queue_frees_the_concurrency(
    start, send, log, clock
):
    limits = {"tenants": {"a": {"rate": "5/s", "to": 1}}}
    first = start("jobs", strategies_fair_share=True, strategies_limits=limits)
    start("mail")
    send("long", "jobs", "work", 60, tenant="a")
    first.run()
    send("next", "mail", tenant="a")
    first.run()
    first.worker.finish(*first.worker.busy_slots)
    for _ in range(10):  # Less than the time until the sidecar polls for timers.
        first.run()
        clock.advance(0.03)
    assert log.read() == ["long", "next"]


def test_jobs_start_while_redis_refuses_a_call_of_the_sidecar(start, send, log, clock, monkeypatch):
    idle = start()
    sidecar, waits = idle.sidecar, []
    refuse = Mock(side_effect=ResponseError("NOPERM"))
    monkeypatch.setattr(sidecar.context.store, "promote_scheduled", refuse)
    monkeypatch.setattr(sidecar, "_is_worker_running", lambda: len(waits) < 4)
    monkeypatch.setattr(sidecar.recoverer, "recover_own_worker", Mock())
    send("later", countdown=3600)
    idle.step(0)
    idle.step(0)
    send("now")

    def wait_for_slot(timeout):
        """Let a woken slot run and report, which takes three quarters of the reconnect delay."""
        if idle.context.slot_wakeup.drain():
            idle.step(0)
            idle.step(0)
        waits.append(refuse.call_count)
        clock.advance(0.75 * main.RECONNECT_DELAY)

    monkeypatch.setattr(sidecar.context.sidecar_wakeup, "wait", wait_for_slot)
    sidecar.run()
    assert log.read() == ["now"]
    assert waits == [1, 1, 2, 2]  # A slot's report does not hasten the next attempt.


def test_a_due_job_does_not_wait_for_the_next_poll_where_redis_refuses_tracking(
    start, send, log, clock, monkeypatch
):
    monkeypatch.setattr(MarkerConnection, "_enable_tracking", lambda self: False)
    idle = start(strategies_polling_interval=1)
    send("soon", countdown=0.1)
    idle.step(0)
    idle.run()
    clock.advance(0.101)
    idle.run()
    assert log.read() == ["soon"]


def test_a_debounced_job_does_not_wait_for_a_later_eta(app, start, send, log, clock):
    @app.task(name="save", shared=False)
    @debounce(0.05)
    def save(name):
        app.tasks["work"](name)

    idle = start()
    send("later", countdown=0.4)
    idle.run()
    send("soon", task="save")
    for _ in range(5):
        idle.run()
        clock.advance(0.03)
    assert log.read() == ["soon"]


def test_the_first_fetch_follows_every_command_from_before_the_worker_was_ready(
    make_worker, send, log, monkeypatch
):
    worker = make_worker()
    state, control_log = worker.context.table.worker, worker.context.control_log
    replay = control_log.replay

    def become_ready_meanwhile(apply):
        replay(apply)
        state.starting = False  # The main process may have added queues, too.

    monkeypatch.setattr(control_log, "replay", become_ready_meanwhile)
    state.starting = True
    send("a")
    assert not worker.step()
    assert worker.step()
    assert log.read() == ["a"]
