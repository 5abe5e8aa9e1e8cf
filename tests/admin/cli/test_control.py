"""Pauses, weights, limits, purges and rollbacks apply from the next fetch."""

from __future__ import annotations

import json
import time

import pytest

from celery_strategies.broker.models import QueueOptions, TaskLimit
from celery_strategies.settings import LimitRule
from tests.support.waiting import wait_until


def get_queued_names(redis, queue: str = "jobs") -> list[str]:
    """Return the first arguments of the jobs in Kombu's list, the next one first."""
    messages = [json.loads(raw) for raw in redis.client.lrange(queue, 0, -1)[::-1]]
    return [message["headers"]["argsrepr"][2] for message in messages]


def test_a_paused_queue_runs_nothing_until_it_is_resumed(command, send, make_worker, log):
    command("pause --queue jobs")
    worker = make_worker("jobs,alerts")
    send("a b")
    send("c", "alerts")
    worker.drain()
    assert log.read() == ["c"]
    command("resume --queue jobs")
    worker.drain()
    assert log.read() == ["c", "a", "b"]


def test_a_timed_pause_expires(clock, command, send, make_worker, log):
    worker = make_worker(strategies_fair_share=True)
    command("pause --queue jobs --tenant acme --for 3s")
    send("a", tenant="acme")
    send("b", tenant="zed")
    worker.run_for(clock, 2.9)
    assert log.read() == ["b"]
    worker.run_for(clock, 0.2)
    assert log.read() == ["b", "a"]


def test_a_limit_can_change_while_jobs_wait(command, send, store, fake_worker):
    store.set_queue_options(
        "jobs", QueueOptions(tenant_header="fair_key", tenant_default_limit=LimitRule(1))
    )
    send("a b c", tenant="acme")
    web1 = fake_worker()
    assert web1.fetch(0)
    assert not web1.fetch(1)
    command("set-limit --tenant acme --to 2")
    assert web1.fetch(1)
    assert not web1.fetch(2)
    command("set-limit --tenant acme --reset")
    assert not web1.fetch(0, ack=web1.fetch(0).tag)


def test_delete_removes_queued_jobs_after_confirmation(command, send, store, fake_worker):
    send("a b c d")
    web1 = fake_worker()
    running, scheduled = web1.fetch(0), web1.fetch(1)
    store.schedule(scheduled.tag, time.time() + 60)
    assert "Delete 3 jobs? This cannot be undone." in command(
        "jobs delete --queue jobs", exit_code=1
    )
    assert command("jobs delete --queue jobs -f") == "3 jobs deleted\n1 job skipped: running\n"
    assert web1.fetch(0).tag == running.tag  # The slot still holds its job.
    assert command("jobs delete --queue jobs -f") == "0 jobs deleted\n1 job skipped: running\n"


def test_purging_a_tenant_keeps_the_jobs_of_other_tenants(command, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b c", tenant="acme")
    web1 = fake_worker()
    web1.acquire(web1.fetch(0), TaskLimit("crm", LimitRule(0)))
    store.schedule(web1.fetch(0).tag, time.time() + 60)
    send("d", tenant="acme")
    send("e", tenant="zed")
    assert command("jobs delete --queue jobs --tenant acme -f") == "4 jobs deleted\n"
    assert json.loads(command("status --json"))["queues"]["jobs"]["waiting"] == 1
    assert b'"zed"' in web1.fetch(0).message


def test_rollback_restores_all_jobs_once_no_consumer_is_left(
    command, send, store, redis, fake_worker
):
    store.set_queue_options(
        "jobs", QueueOptions(tenant_header="fair_key", tenant_limits={"acme": LimitRule(1)})
    )
    send("a b", tenant="acme")
    send("c", tenant="zed")
    web1 = fake_worker("web1")
    assert web1.fetch()
    output = command("rollback --queue jobs", exit_code=1)
    assert output.startswith("Error: jobs still has consumers: stop web1 first")
    web1.expire_lease()
    wait_until(lambda: "ago: dead" in command("status"), "the lease expires")
    command("rollback --queue jobs")
    assert sorted(get_queued_names(redis)) == ["a", "b", "c"]
    assert get_queued_names(redis)[0] == "a"
    assert redis.client.info("memory").get("number_of_libraries", 0) == 0


@pytest.mark.parametrize(
    ("line", "output"),
    [
        ("pause --queue jbos", "Error: unknown queue jbos; did you mean jobs?\n"),
        ("tenants --queue jbos", "Error: unknown queue jbos; did you mean jobs?\n"),
        ("jobs list -Q jbos", "Error: unknown queue jbos; did you mean jobs?\n"),
        ("pause --task wrk", "Error: unknown task wrk; did you mean work?\n"),
        (
            "pause --queue jobs --tenant acme",
            "Error: jobs has no tenants yet: start its workers with -P strategies and strategies_fair_share\n",
        ),
        ("set-limit --task wrk --to 3", "Error: unknown task limit wrk; did you mean work?\n"),
        (
            "set-limit --task crm[acme] --to 3",
            "Error: unknown task limit crm[acme]; available: work\n",
        ),
        (
            "set-limit --queue jobs --to 0",
            "Error: limit: to = 0: must be an integer of at least 1, or a percentage up to 100 such as '75%'\n",
        ),
    ],
)
def test_an_unknown_name_is_rejected(app, command, line, output):
    app.conf.strategies_limits = {"tasks": {"work": {"to": 1}}}
    assert command(line, exit_code=1) == output


@pytest.mark.parametrize(
    ("line", "output"),
    [
        ("puase jobs", "unknown command puase; did you mean pause?"),
        ("pause --queue jobs --for 10", "'10' is not a duration such as 30s, 10m, 2h or 1d"),
        ("pause --queue jobs --tenant ''", "must not be empty"),
        ("set-weight --queue jobs --tenant acme --to 0", "To stop a tenant, use `pause`"),
        ("set-weight --queue jobs --tenant acme", "specify either a weight or --reset"),
        (
            "set-limit --queue jobs --tenant acme --to many",
            "'many' is neither an integer nor a percentage such as 75%",
        ),
        (
            "set-limit --queue jobs --tenant acme",
            "specify either a limit (--to, --rate) or --reset",
        ),
        (
            "set-limit --to 5",
            "specify a queue, a tenant, both, or else a task",
        ),
    ],
)
def test_an_invalid_argument_is_rejected(command, line, output):
    assert output in command(line, exit_code=2)


def test_a_possibly_mistyped_tenant_gets_a_note(command, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b", tenant="acme")
    fake_worker().fetch()
    output = command("pause --queue jobs --tenant acne")
    assert output.splitlines() == [
        "Note: acne has no queued or running jobs in jobs; did you mean acme?",
        "tenant acne in jobs is paused indefinitely",
    ]


def test_purging_a_tenant_reads_the_headers_of_scheduled_jobs_as_a_fetch_does(
    command, send, store, fake_worker
):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    for header in (1, True):  # Only the number names a tenant.
        send("a", headers={"fair_key": header})
        store.schedule(fake_worker().fetch(0).tag, time.time() + 60)
    assert command("jobs delete --queue jobs --tenant 1 -f") == "1 job deleted\n"
