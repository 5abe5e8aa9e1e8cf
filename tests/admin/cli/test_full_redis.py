"""``jobs cancel`` makes room in a Redis that a backlog has filled, and that also stores results."""

from __future__ import annotations

import pytest

from celery_strategies import Client, JobSelector
from celery_strategies.broker.models import QueueOptions, QueueSpec


@pytest.fixture
def redis(start_redis):
    return start_redis("--maxmemory-policy", "noeviction", keep=False)


@pytest.mark.slow
@pytest.mark.parametrize("backlog", ["plain", "unclassified", "classified"])
def test_a_cancel_makes_room_and_stores_every_result(app, redis, send, store, command, backlog):
    app.conf.strategies_fair_share, count = True, 200
    for number in range(count):
        send("x" * 20_000, task_id=str(number), tenant="whale" if number % 100 else "acme")
    if backlog.endswith("classified"):
        store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    while backlog == "classified" and store.classify("test", QueueSpec("jobs")):
        pass
    maxmemory = redis.client.info("memory")["used_memory"] - 50_000
    redis.client.config_set("maxmemory", maxmemory)

    spared = [str(number) for number in range(0, count, 100)]
    assert command("jobs cancel --tenant whale -f") == f"{count - len(spared):,} jobs cancelled\n"
    send("new", task_id="new", tenant="acme")
    assert [job.id for job in Client(app).list_jobs(JobSelector()).jobs] == [*spared, "new"]
    assert backlog.endswith("classified") or redis.client.llen("jobs") == len(spared) + 1
    assert len(redis.client.keys("celery-task-meta-*")) == count - len(spared)
    assert app.backend.get_state("1") == "REVOKED"
