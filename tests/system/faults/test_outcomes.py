"""However a job or its process ends, the slot is free again and the job's attributes are kept."""

from __future__ import annotations

import json
from base64 import b64decode
from functools import partial

import pytest

from tests.support.stored import get_failure_reasons, get_unacked
from tests.support.waiting import wait_until
from tests.system.faults.conftest import wait_until_done


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.system.faults.outcomes_project")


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


def test_a_message_that_names_no_task_is_kept(redis, app, start, send, log):
    with app.producer_or_acquire() as producer:
        producer.publish({"greeting": "hello"}, routing_key="jobs")
    send("next")
    start()
    assert log.wait(1) == ["next"]
    assert get_failure_reasons(redis) == ["not a task message"]


@pytest.mark.parametrize("protocol", [1, 2])
def test_a_poison_job_is_reported_to_its_errback_and_as_an_event(redis, app, start, log, protocol):
    app.conf.update(task_protocol=protocol, strategies_max_deliveries=2)
    events = redis.client.pubsub(ignore_subscribe_messages=True)
    events.psubscribe("*celeryev/task.*")
    start("jobs", "-E")
    app.tasks["die"].apply_async(("a", 100), link_error=app.signature("record_error"))
    assert log.wait(3, timeout=40) == ["a", "a", "die: WorkerLostError"]

    def is_failure():
        message = events.get_message()
        return message and b"WorkerLostError" in b64decode(json.loads(message["data"])["body"])

    wait_until(is_failure, "the event task-failed")
    events.close()


def test_a_job_of_an_unknown_task_runs_its_errback(app, start, log):
    start(strategies_unknown_task_grace=0)
    app.send_task("no.such.task", link_error=app.signature("record_error"), ignore_result=True)
    assert log.wait(1) == ["no.such.task: NotRegistered"]


def test_an_ack_by_a_custom_request_class_reaches_redis_before_the_job_starts(
    redis, app, start, log
):
    start()
    app.send_task("acked_by_request", ignore_result=True)
    log.wait(1)
    assert not get_unacked(redis.client)


def test_worker_terminate_ends_the_children_and_requeues_their_jobs(redis, app, start, send, log):
    worker = start(slots=2)
    wait_until(lambda: app.control.ping([worker.name]), "remote control works")
    send("a", "jobs", "late", 100)
    log.wait(1)
    app.control.broadcast("terminate_worker")
    assert worker.wait() == 0
    assert (log.read(), redis.client.llen("jobs")) == (["a"], 1)
