"""The ``status`` command."""

from __future__ import annotations

import json
import re
import time

import pytest

from celery_strategies.broker.models import QueueOptions, QueueSpec, TaskLimit, WorkerInfo
from celery_strategies.settings import LimitRule


@pytest.fixture
def status(command):
    """Return the JSON status of the queue ``jobs``."""
    return lambda: json.loads(command("status --json"))["queues"]["jobs"]


def test_each_job_is_counted_in_its_state(status, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b c d e f", tenant="acme")
    web1 = fake_worker()
    limited, scheduled, dead, _ = (web1.fetch(slot) for slot in range(4))
    assert not web1.acquire(limited, TaskLimit("crm", LimitRule(0)))
    store.schedule(scheduled.tag, time.time() + 60)
    store.fail_job(dead.tag, "unknown task")
    send("g", tenant="acme")  # Not yet classified.

    expected = {"waiting": 3, "throttled": 1, "scheduled": 1, "running": 1, "failed": 1}
    found = status()
    assert {state: found[state] for state in expected} == expected


def test_ready_counts_the_jobs_that_more_slots_could_start(
    status, command, send, store, fake_worker
):
    store.set_queue_options(
        "jobs", QueueOptions(tenant_header="fair_key", tenant_limits={"acme": LimitRule(2)})
    )
    send("a b c d", tenant="acme")
    send("e f", tenant="zed")
    web1 = fake_worker()
    first = web1.fetch()
    assert status()["ready"] == 3  # one more of acme, two of zed

    # A due job counts, because it takes a worker to promote it.
    store.schedule(first.tag, 0)
    assert status()["ready"] == 5

    command("pause --queue jobs --tenant acme")
    assert status()["ready"] == 3
    command("pause --queue jobs")
    assert status()["ready"] == 0


def test_locks_standby_workers_and_pauses_are_shown(command, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(single_active=True))
    send("a b")
    fake_worker("web1", consumer_priority=10).fetch()
    fake_worker("web2")
    output = command("status")
    assert "locked by web1; standby: web2" in output
    command("pause --queue jobs --for 10m")
    assert "paused until 2" in command("status")


def test_queues_that_only_producers_know_are_found(command, app):
    app.send_task("elsewhere", queue="mistyped")
    assert json.loads(command("status --json"))["queues"]["mistyped"]["waiting"] == 1


def test_a_dead_worker_is_marked_and_is_not_a_consumer(status, command, redis, store):
    store.heartbeat("gone", WorkerInfo("gone", queues=("jobs",)))
    redis.client.zadd(store.keys.workers, {"gone": 1})
    assert "days ago: dead" in command("status")
    assert status()["consumers"] == []


def test_a_pause_moves_waiting_and_throttled_jobs_to_paused(
    status, command, send, store, fake_worker
):
    def get_counts() -> list[int]:
        return [status()[state] for state in ("waiting", "throttled", "paused")]

    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    send("a b", tenant="acme")
    send("c", tenant="zed")
    web1 = fake_worker()
    web1.acquire(web1.fetch(), TaskLimit("crm", LimitRule(0)))
    send("d", tenant="zed")  # Not yet classified.
    assert get_counts() == [3, 1, 0]
    command("pause --queue jobs --tenant acme")
    assert get_counts() == [2, 0, 2]
    command("pause --queue jobs")
    assert get_counts() == [0, 0, 4]


def test_the_idle_ones_of_many_queues_share_a_line(command, send, store, fake_worker):
    names = [f"q{number:02}" for number in range(40)]
    for name in names:
        store.set_queue_options(name, QueueOptions(tenant_header="fair_key"))
    fake_worker(queues=" ".join(["jobs", *names[:-1]]))
    send("a", "q07")
    output = command("status")
    assert re.findall(r"(?m)^q\d+", output) == ["q07"]
    assert "40 idle queues: jobs, q00, q01 and 37 more. Without a consumer: q39.\n" in output
    assert output.endswith("jobs, q00, q01 and 37 more\n")
    assert len(json.loads(command("status --json"))["queues"]) == 41


def test_the_idle_ones_of_a_few_queues_keep_their_rows(command, fake_worker):
    fake_worker(queues="jobs a b c d")
    assert re.findall(r"(?m)^[a-d] ", command("status")) == ["a ", "b ", "c ", "d "]


def test_a_rollback_sums_up_the_queues_that_have_nothing_to_move(command, send, store):
    for number in range(40):
        store.set_queue_options(f"q{number:02}", QueueOptions(tenant_header="fair_key"))
    send("a", "q07", tenant="acme")
    store.classify("test", QueueSpec("q07"))
    assert command("rollback").splitlines() == [
        "1 job moved. Stock workers can now see all jobs of q07",
        "No job needed moving in 40 queues: jobs, q00, q01 and 37 more. Stock workers can now see all of their jobs",
    ]
