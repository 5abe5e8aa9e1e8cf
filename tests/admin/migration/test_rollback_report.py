"""A rollback tells Celery of failed jobs, and names what it leaves."""

from __future__ import annotations

import pytest
from celery import Celery, chord

from celery_strategies import Client, setup
from tests.broker.fleet import get_name


@pytest.fixture
def lose(store, fake_worker):
    """Let a worker die after it has acknowledged some jobs."""

    def lose(count=1):
        worker = fake_worker("dead", "jobs mail")
        for slot in range(count):
            store.ack_early(worker.fetch(slot).tag)
        worker.expire_lease()

    return lose


@pytest.mark.parametrize("stage", ["reserved", "failed", "claimed"])
def test_a_lost_job_gets_its_state_and_one_errback(
    app, store, lose, command, make_worker, log, stage
):
    result = app.tasks["add"].apply_async([1, 2], link_error=app.tasks["work"].si("errback"))
    lose()
    if stage != "reserved":
        store.unregister("dead")
    if stage == "claimed":
        assert store.claim_report(["jobs"], 3_600_000)
    output = command("rollback")
    assert ("1 job of dead workers failed" in output) == (stage == "reserved")
    assert "1 ended job reported" in output
    assert "jobs keeps 1 failed job" in output
    assert result.state == "FAILURE"
    assert "reported" not in command("rollback")
    make_worker().drain()
    assert log.read() == ["errback"]


def test_the_chord_of_a_lost_job_fails(app, lose, command):
    add = app.tasks["add"]
    result = chord([add.s(1, 2), add.s(3, 4)], add.si(5, 6), app=app).delay()
    lose(2)
    command("rollback")
    assert result.state == "FAILURE"


def test_a_job_of_another_queue_that_fails_with_the_same_worker_is_reported(app, lose):
    results = [app.tasks["add"].apply_async([1, 2], queue=name) for name in ("jobs", "mail")]
    lose(2)
    assert Client(app).rollback("jobs").failed == {"jobs": 1, "mail": 1}
    assert [result.state for result in results] == ["FAILURE"] * 2


def test_a_failure_that_cannot_be_reported_is_an_error_and_waits(app, lose, command, monkeypatch):
    def refuse(*_, **__):
        raise OSError("the backend is down")

    result = app.tasks["add"].delay(1, 2)
    lose()
    with monkeypatch.context() as patch:
        patch.setattr(type(app.backend), "mark_as_failure", refuse)
        assert "not been told of 1 ended job in jobs" in command("rollback", exit_code=1)
    command("rollback")
    assert result.state == "FAILURE"


def test_an_app_without_tasks_leaves_the_report_to_the_real_one(app, redis, lose, command):
    result = app.tasks["add"].delay(1, 2)
    lose()
    with Celery(broker=redis.url, set_as_current=False) as bare:
        bare.conf.broker_transport_options = {"priority_steps": [0, 3, 6, 9]}
        bare.tasks.clear()  # Other tests have declared shared tasks.
        assert Client(bare).rollback().unreported == {"jobs": 1}
    command("rollback")
    assert result.state == "FAILURE"


def test_a_rollback_names_all_that_stock_workers_ignore(app, send, make_worker, command):
    setup(app)
    worker = make_worker("jobs,mail", strategies_history=10)
    send("a b", tenant="acme")
    send("c", task="fail")
    worker.drain()
    for line in (
        "pause --queue jobs",
        "pause --queue mail",
        "pause --task work",
        "set-limit --tenant acme --to 1",
        "set-limit --tenant * --to 2",
        "set-limit --queue jobs --tenant * --to 2",
        "set-weight --queue jobs --tenant acme --to 2",
    ):
        command(line)
    worker.stop()
    app.control.revoke("an id")
    lines = command("rollback --queue jobs").splitlines()
    assert [line.split(". ")[0].removeprefix("Stock workers ignore ") for line in lines] == [
        "0 jobs moved",
        "jobs keeps 1 failed job, which stock workers never remove",
        "jobs keeps a history of 2 jobs, which stock workers never remove",
        "the limit of acme in all queues",
        "the limit of each tenant in all queues",
        "the limit of each tenant in jobs",
        "the pause of jobs",
        "the pause of task work",
        "the weight of acme in jobs",
        "1 stored revoke",
    ]


def test_the_jobs_that_were_handed_back_stay_behind_the_older_ones(
    app, redis, send, make_worker, command
):
    worker = make_worker(strategies_fair_share=True, strategies_max_backlog=10)
    for name in ("b1", "a1", "a2", "a3"):
        send(name, tenant=name[0], task_id=name)
    worker.run_sidecar()
    worker.stop()
    assert redis.client.llen("jobs") == 1
    command("rollback")
    assert [get_name(raw) for raw in redis.client.lrange("jobs", 0, -1)] == ["a3", "a2", "a1", "b1"]
