"""The check of the records accepts what workers write, and finds each kind of damage."""

from __future__ import annotations

import json

import pytest

from celery_strategies.admin import Client
from tests.system.checker.records import find_inconsistencies

ROOT = "strategies:"


@pytest.fixture
def client(app, redis, make_worker, send):
    """A server with jobs in every state but the outbox. Each job's id is its state."""
    worker = make_worker(slots=2, strategies_fair_share=True, strategies_history=5)
    send("a", tenant="t", task_id="succeeded")
    send("b", task="fail", tenant="t", task_id="failed")
    send("c d", tenant="t", task_id="scheduled", countdown=3600)
    Client(app).pause(task="stamp")
    send("e", task="stamp", tenant="t", task_id="throttled")
    worker.drain()
    send("f", "jobs", "late", 1, tenant="t", task_id="running")
    send("g", tenant="t", task_id="queued")
    worker.run_sidecar()
    worker.step()
    records = redis.client.hvals(ROOT + "records")
    assert sorted(json.loads(record)["state"] for record in records) == [
        *("failed", "queued", "queued", "running", "scheduled", "scheduled", "succeeded")
    ]
    assert find_inconsistencies(redis.client) == []
    return redis.client


@pytest.mark.parametrize(
    ("key", "count"),
    [
        ("{jobs}:jobs:0:t", 1),
        ("{jobs}:jobs:0:t?*", 1),
        ("{jobs}:scheduled", 2),
        ("{jobs}:failed", 1),
        ("{jobs}:history", 1),
        ("worker:*", 1),
        ("messages", 7),
        ("repeats", 1),
        ("{jobs}:by_tenant", 6),
        ("{jobs}:evictable", 1),
    ],
)
def test_a_record_without_its_reference_message_or_index_entry_is_found(client, key, count):
    [name] = client.keys(ROOT + key)
    client.delete(name)
    found = [line.partition(" lacks ")[0] for line in find_inconsistencies(client)]
    assert found == [repr(name.removeprefix(ROOT))] * count


@pytest.mark.parametrize(
    ("job", "count"),
    [
        ("queued", 1),
        ("throttled", 1),
        ("running", 1),
        ("scheduled", 2),
        ("succeeded", 3),
        ("failed", 7),
    ],
)
def test_a_reference_without_a_record_is_found(client, job, count):
    client.hdel(ROOT + "records", job)
    client.hdel(ROOT + "messages", job)
    found = find_inconsistencies(client)
    assert len(found) == count
    assert all(" has a stale " in line for line in found)
    assert all(line.endswith(f"{job}'") or ":kept:" in line for line in found)


@pytest.mark.parametrize(
    ("command", "key", "arguments"),
    [
        ("HSET", "messages", ("gone", "gone")),
        ("RPUSH", "outbox", ("gone",)),
        ("ZADD", "repeats", (0, "queued\0001")),
        ("ZADD", "{jobs}:by_tenant", (0, "t\0failed\0001:1 gone")),
        ("ZADD", "{jobs}:by_tenant", (0, "u\0throttled\0000u")),
        ("ZADD", "{jobs}:unreported", (0, "queued")),
        ("ZADD", "{jobs}:jobs:0:other", (0, "queued")),
        ("HSET", "worker:w", ("w:0:1", "w:0:1")),
    ],
)
def test_an_entry_that_no_record_needs_is_found(client, command, key, arguments):
    client.execute_command(command, ROOT + key, *arguments)
    assert find_inconsistencies(client) == [f"{key!r} has a stale {arguments[-1]!r}"]


def test_a_job_in_the_outbox_is_listed_there_once(redis):
    client = redis.client
    client.hset(ROOT + "records", "a", json.dumps({"state": "outbox", "queue": "jobs"}))
    client.hset(ROOT + "messages", "a", "{}")
    for expected in (["'outbox' lacks 'a'"], [], ["'outbox' has a stale 'a'"]):
        assert find_inconsistencies(client) == expected
        client.rpush(ROOT + "outbox", "a")
