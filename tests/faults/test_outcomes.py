"""However a job or its process ends, the slot is free again and the job's attributes are kept."""

from __future__ import annotations

from functools import partial

import pytest

from tests.faults.conftest import wait_until_done
from tests.support.waiting import wait_until


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.faults.outcomes_project")


def test_the_only_slot_is_free_after_every_kind_of_outcome(redis, app, start, send, log):
    worker = start(
        strategies_unknown_task_grace=0, strategies_limits={"queues": {"jobs": {"to": 1}}}
    )
    wait_until(lambda: app.control.ping([worker.name]), "remote control works")
    revoked = [f"revoked {n}" for n in range(20)]
    app.control.revoke(revoked, destination=[worker.name], reply=True, timeout=10)
    for task_id in revoked:
        send("revoked", task_id=task_id)
    send("expired", expires=-1)
    app.send_task("no.such.task", ignore_result=True)
    redis.client.lpush("jobs", "no JSON")
    outcomes = {
        **{name: {} for name in ("success", "error", "retry", "reject", "requeue", "ignore")},
        "memory": {},
        "kill": {},
        "soft limit": {"soft_time_limit": 1},
        "hard limit": {"time_limit": 1},
    }
    for outcome, options in outcomes.items():
        app.send_task("end_with", (outcome,), ignore_result=True, **options)
    send("last")
    assert log.wait(len(outcomes) + 1, timeout=40) == [*outcomes, "last"]
    wait_until_done(redis)
    wait_until(lambda: not redis.client.exists("strategies:running"), "the limit is released")


def test_retries_and_a_redelivery_keep_the_tenant_weight_queue_and_priority(app, start, log):
    app.conf.update(strategies_fair_share=True, strategies_priority_levels=5)
    headers = {"fair_key": "acme", "fair_weight": 3}
    app.send_task(
        "describe_attempts", queue="mail", priority=4, headers=headers, ignore_result=True
    )
    start("jobs,mail")
    assert log.wait(4) == ["acme 3 mail 4"] * 4


def test_large_jobs_run_once_when_each_child_is_replaced_after_one_job(redis, app, start, log):
    start("jobs", "--max-tasks-per-child=1", slots=2)
    for name in "abcdef":
        app.send_task("large", (name, "x" * 8_000_000), ignore_result=True)
    names, pids = zip(*(entry.split() for entry in log.wait(6, timeout=60)), strict=True)
    assert sorted(names) == list("abcdef")
    assert len(set(pids)) == 6
    wait_until_done(redis)
