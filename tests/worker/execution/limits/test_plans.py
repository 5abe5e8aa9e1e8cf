"""A limit that the tenant function returns, from the producer to the worker."""

from __future__ import annotations

import asyncio
import json

import pytest
from celery import chain

from celery_strategies import FairShareError, Tenant, publish
from celery_strategies.contrib.topics import EventBus


def get_headers(redis, queue: str = "jobs") -> list[tuple[object, object]]:
    """Return the tenant and the limit of each message, the oldest first."""
    messages = [json.loads(raw)["headers"] for raw in redis.client.lrange(queue, 0, -1)[::-1]]
    return [(each.get("fair_key"), each.get("fair_concurrency")) for each in messages]


@pytest.mark.parametrize(
    "value", [Tenant("acme", concurrency=2), ("acme", 3, 2), ["acme", None, 2]]
)
def test_single_jobs_and_batches_carry_the_limit(app, redis, send, value):
    app.conf.strategies_fair_share = lambda _: value
    send("a")
    asyncio.run(publish(app.tasks["work"].s("b")))
    assert get_headers(redis) == [("acme", 2)] * 2


def test_an_explicit_header_is_validated(app, redis, send):
    app.conf.update(strategies_fair_share=True, strategies_fair_concurrency_header="plan")
    app.conf.strategies_strict = True
    send("a", headers={"fair_key": "acme", "plan": "25%"})
    with pytest.raises(FairShareError, match="must have a concurrency that is an integer"):
        send("b", headers={"fair_key": "acme", "plan": "many"})
    assert json.loads(redis.client.rpop("jobs"))["headers"]["plan"] == "25%"


def test_a_topic_carries_the_limit(app, redis):
    app.conf.strategies_fair_share = True
    app.conf.strategies_event_fair_share = lambda _, payload: Tenant(payload, concurrency="10%")
    bus = EventBus(app)

    @bus.on("order.*", queue="orders")
    def handle(topic, payload):
        pass

    bus.publish("order.paid", "acme")
    assert get_headers(redis, "orders") == [("acme", "10%")]


def test_retries_and_later_steps_inherit_the_limit(app, redis, send, make_worker):
    def get_tenant(job):
        return Tenant("acme", concurrency=2) if job.args[0] == "first" else None

    worker = make_worker(strategies_fair_share=get_tenant)
    work = app.tasks["work"]
    chain(work.si("first"), work.si("second").set(queue="later")).delay()
    worker.drain()
    assert get_headers(redis, "later") == [("acme", 2)]
    send("first", "jobs", "again", 1)
    worker.step()
    assert get_headers(redis) == [("acme", 2)]


def test_the_children_of_old_jobs_do_not_undo_an_upgrade(app, clock, command, send, make_worker):
    plan = {"concurrency": 1}

    def get_tenant(job):
        return None if job.args[0] == "child" else Tenant("acme", **plan)

    worker = make_worker(slots=6, strategies_fair_share=get_tenant)
    work = app.tasks["work"]
    for _ in range(6):
        chain(work.si("parent", 60), work.si("child", 60)).delay()
    worker.drain()
    assert len(worker.busy_slots) == 1
    plan["concurrency"] = 3
    send("new", "jobs", "work", 60)
    for _ in range(4):
        clock.advance(1)
        worker.finish(worker.busy_slots[0])
        worker.drain()
        assert len(worker.busy_slots) == 3
    assert command("limits").splitlines()[1].split()[:5] == ["acme", "in", "all", "queues", "3"]
    assert "set by its jobs" in command("limits")


def test_only_what_the_tenant_function_says_is_sent(app, redis, send):
    values = {"silent": Tenant("acme"), "lifts": Tenant("acme", 1, "default")}
    app.conf.strategies_fair_share = lambda job: values[job.args[0]]
    send("silent lifts")
    assert get_headers(redis) == [("acme", None), ("acme", "default")]
    assert ["fair_weight" in redis.client.rpop("jobs") for _ in values] == [False, True]
