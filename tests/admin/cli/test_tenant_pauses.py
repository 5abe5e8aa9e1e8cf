"""An operator can pause a tenant in all queues at once."""

from __future__ import annotations

import json

import pytest

from celery_strategies.admin.connection import connect
from celery_strategies.broker.operations.audit import iter_audit_log
from tests.broker.fleet import KEYS


@pytest.fixture
def worker(clock, make_worker):
    return make_worker("jobs,alerts", strategies_fair_share=True)


def test_the_pause_applies_in_present_and_later_queues(worker, command, send, make_worker, log):
    send("a1", tenant="acme")
    assert "tenant acme in all queues is paused indefinitely" in command("pause --tenant acme")
    later = make_worker("later")
    for number, queue in enumerate(("alerts", "later"), 2):
        send(f"a{number}", queue, tenant="acme")
        send(f"b{number}", queue, tenant="bolt")
    for each in (worker, later):
        each.drain()
    assert log.read() == ["b2", "b3"]
    assert command("resume --tenant acme") == "tenant acme in all queues resumed\n"
    for each in (worker, later):
        each.drain()
    assert sorted(log.read()[2:]) == ["a1", "a2", "a3"]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_an_ended_pause_leaves_nothing_for_fetches_to_check(
    worker, clock, redis, command, send, log, is_resumed
):
    before = redis.client.hgetall(KEYS.queues)
    command("pause --tenant acme --for 3s")
    send("a", tenant="acme")
    worker.run_for(clock, 2.9)
    assert log.read() == []
    if is_resumed:
        command("resume --tenant acme")
    else:
        clock.advance(0.2)
    worker.drain()
    assert log.read() == ["a"]
    assert not redis.client.exists(KEYS.root + "tenant_overrides")
    after = redis.client.hgetall(KEYS.queues)
    assert all(json.loads(after[queue]) == json.loads(before[queue]) for queue in before)


def test_a_pause_in_one_queue_is_independent(worker, command, send, log):
    send("a1", tenant="acme")
    send("a2", "alerts", tenant="acme")
    command("pause --queue jobs --tenant acme")
    assert "was not paused, but has a separate pause in jobs" in command("resume --tenant acme")
    command("pause --tenant acme")
    assert "End that pause first, with `celery strategies resume --tenant acme`" in command(
        "resume --queue jobs --tenant acme", 1
    )
    assert "resumed, but has a separate pause in jobs" in command("resume --tenant acme")
    worker.drain()
    assert log.read() == ["a2"]


def test_operators_see_the_pause(app, worker, command, send):
    assert "acme has no queued or running jobs in any queue" in command("pause --tenant acme")
    assert "tenant acme in all queues is paused" in command("status")
    send("a", tenant="acme", task_id="a")
    for _ in range(2):  # Before and after the job is classified.
        reasons = [line for line in command("explain a").splitlines() if "pause:" in line]
        assert reasons == ["  pause: acme in all queues is paused indefinitely"]
        worker.drain()
    status = json.loads(command("status --json"))
    assert list(status["tenant_pauses"]) == ["acme"]
    assert [status["queues"]["jobs"][each] for each in ("paused", "ready")] == [1, 0]
    [limit] = json.loads(command("limits --json"))
    assert (limit["name"], limit["backlog"]) == ("acme in all queues", 1)
    assert "work" in command("jobs list --state paused")
    with connect(app) as store:
        [entry] = iter_audit_log(store)
    assert (entry.action, entry.details["tenant"]) == ("pause", "acme")


def test_remote_control_pauses_and_resumes(app, worker, clock, send, log):
    send("a1", tenant="7")
    assert "ok" in worker.control("pause", tenant=7, duration=2)
    worker.run_for(clock, 1.9)
    assert log.read() == []
    worker.run_for(clock, 0.2)
    assert log.read() == ["a1"]
    worker.control("pause", tenant="7")
    send("a2", tenant="7")
    worker.run_for(clock, 5)
    assert log.read() == ["a1"]
    worker.control("resume", tenant="7")
    worker.drain()
    assert log.read() == ["a1", "a2"]
    assert "must not be empty" in worker.control("pause", tenant="")["error"]
    assert "positive number" in worker.control("pause", tenant="7", duration="1h")["error"]
    with connect(app) as store:
        actions = sorted(entry.action for entry in iter_audit_log(store))
    assert actions == ["pause", "pause", "resume"]


@pytest.mark.parametrize(
    ("line", "exit_code", "message"),
    [
        ("pause --queue jobs --task work", 2, "specify a queue"),
        ("resume --task work --tenant acme", 2, "specify a queue"),
        ("pause --tenant ''", 2, "must not be empty"),
    ],
)
def test_an_unclear_target_is_refused(command, line, exit_code, message):
    assert message in command(line, exit_code)


@pytest.mark.parametrize("name", ["acme", "*"])
def test_a_tenant_can_also_be_limited_in_all_queues(app, clock, make_worker, command, send, name):
    worker = make_worker("jobs,alerts", slots=2, strategies_fair_share=True)
    assert "in all queues: limited to concurrency 1" in command(f"set-limit --tenant {name} --to 1")
    send("a1", "jobs", "work", 60, tenant="acme")
    job = app.tasks["work"].apply_async(("a2", 60), queue="alerts", headers={"fair_key": "acme"})
    worker.drain()
    assert "acme in all queues is at its concurrency limit of 1" in command(f"explain {job.id}")
    assert "acme in all queues 1 1 1" in " ".join(command("limits").split())
    command(f"set-limit --tenant {name} --reset")
    worker.drain()
    assert len(worker.busy_slots) == 2


def test_a_star_stands_for_all_tenants_only_in_a_limit(worker, command):
    assert "Note" not in command("set-limit --tenant * --to 2")
    for line in ("pause --tenant *", "set-weight --queue jobs --tenant * --to 2"):
        assert "stands for all tenants only in a limit" in command(line, exit_code=2)
