"""What waits where, what runs, and who reads it."""

from __future__ import annotations

import json

import pytest

from celery_strategies.broker.keys import Limit


@pytest.fixture
def status(command):
    """Return the figures of the queue jobs."""
    return lambda: json.loads(command("status --json"))["queues"]["jobs"]


def test_each_job_is_counted_where_it_is(status, send, store, reader):
    store.set_queue("jobs", tenant="fair_key")
    send("a b c d e f", tenant="acme")
    web1 = reader()
    limited, delayed, dead, _ = (web1.fetch(slot) for slot in range(4))
    assert not web1.enter(limited, Limit("crm", most=0))
    store.move("web1", 1, delayed.tag, "delayed", 60_000)
    store.move("web1", 2, dead.tag, "dead", "nobody knows it")
    send("g", tenant="acme")  # It is new, and with nobody yet.

    expected = {"waiting": 3, "over_limit": 1, "delayed": 1, "running": 1, "dead_letters": 1}
    found = status()
    assert {state: found[state] for state in expected} == expected


def test_ready_are_the_jobs_that_more_slots_could_start(status, command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key", limits={"acme": {"most": 2}})
    send("a b c d", tenant="acme")
    send("e f", tenant="zed")
    web1 = reader()
    first = web1.fetch()
    assert status()["ready"] == 3  # one more of acme, two of zed

    # Nobody is there to see that it is due, which is what has to start a worker.
    store.move("web1", 0, first.tag, "delayed", 0)
    assert status()["ready"] == 5

    command("pause jobs acme")
    assert status()["ready"] == 3
    command("pause jobs")
    assert status()["ready"] == 0


def test_what_keeps_a_queue_from_moving_stands_beside_it(command, send, store, reader):
    store.set_queue("jobs", single=True)
    send("a b")
    reader("web1", consumer_priority=10).fetch()
    reader("web2")
    output = command("status")
    assert "only web1 fetches; web2 stands by" in output
    command("pause jobs --for 10m")
    assert "paused until 2" in command("status")


def test_queues_that_only_producers_know_are_found(command, app):
    app.send_task("elsewhere", queue="mistyped")
    assert json.loads(command("status --json"))["queues"]["mistyped"]["waiting"] == 1


def test_a_dead_worker_is_told_from_a_living_one(status, command, redis, store):
    store.beat("gone", about={"name": "gone", "queues": ["jobs"]})
    redis.client.zadd(store.keys.workers, {"gone": 1})
    assert "days ago: dead" in command("status")
    assert status()["readers"] == []
