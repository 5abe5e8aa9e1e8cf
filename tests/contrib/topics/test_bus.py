"""Event delivery from publishers to handlers."""

from __future__ import annotations

import json

import pytest
from celery import Celery
from kombu import Exchange

import celery_strategies
from celery_strategies import FairShareError, ImproperlyConfigured
from celery_strategies.contrib.topics import EventBus, matches_topic
from tests.contrib.topics.project import add_handlers
from tests.support.waiting import wait_until
from tests.support.worker import DATA_LOSS_WORKERS


@pytest.fixture
def bus(app, redis):
    """A bus whose app defines the handlers."""
    return add_handlers(app, redis.url)


@pytest.fixture
def other_bus(app):
    """A bus whose app defines no handlers."""
    with Celery("other", set_as_current=False) as other:
        other.conf.update(app.conf.changes)
        yield EventBus(other)


@pytest.fixture
def start(start_worker):
    """Start a worker with the handlers, without -Q."""
    return lambda queues="", **options: start_worker(
        queues, project="tests.contrib.topics.project", **options
    )


@pytest.mark.parametrize(
    ("pattern", "topics", "other_topics"),
    [
        ("orders.*", "orders.new", "orders orders.new.eu order.new"),
        ("orders.#", "orders orders.new orders.new.eu", "order new.orders"),
        ("#.paid", "paid orders.paid orders.eu.paid", "paid.late"),
        ("a.#.b", "a.b a.x.b a.x.y.b", "a b a.b.c"),
        ("*.#.*", "a.b a.b.c", "a"),
        ("#", "a a.b", ""),
    ],
)
def test_patterns_follow_amqp_semantics(pattern, topics, other_topics):
    assert all(matches_topic(pattern, topic) for topic in topics.split())
    assert not any(matches_topic(pattern, topic) for topic in other_topics.split())


def test_workers_consume_handler_queues_by_rank(bus, start, log):
    bus.publish("orders.new")
    bus.publish("refunds")
    start()
    events = ["billing orders.new", "billing refunds", "mail orders.new"]
    assert log.wait(5) == [*events, "audit orders.new", "audit refunds"]


@pytest.mark.parametrize(("ranks", "first"), [({}, "billing"), ({"mail": 0}, "mail")])
def test_ranks_count_after_setup_and_the_setting_overrides_them(
    app, bus, make_worker, log, ranks, first
):
    celery_strategies.setup(app)
    app.conf.strategies_ranks = ranks
    bus.publish("orders.new")
    bus.publish("orders.new")
    make_worker("").drain()
    assert log.read()[:2] == [f"{first} orders.new"] * 2


def test_simulate_knows_the_ranks_of_handlers(bus, command):
    assert command("simulate mail=1 billing=1").splitlines()[1].split()[3] == "billing"


def test_doctor_takes_the_ranks_of_handlers_as_a_chosen_order(bus, command):
    assert "stock order" not in command("doctor")


def test_retry_reruns_only_its_own_handler(bus, make_worker, log):
    bus.publish("orders.new", "retry")
    make_worker("").drain()
    assert sorted(log.read()) == [
        "audit orders.new",
        "billing orders.new",
        *2 * ["mail orders.new"],
    ]


def test_publisher_does_not_need_to_import_handlers(other_bus, start):
    assert other_bus.publish("refunds", 1) == []
    start("billing")
    results = other_bus.publish("refunds", 2)
    assert len(results) == 2
    # The second job is in the audit queue, which has no consumer.
    wait_until(lambda: any(result.ready() for result in results), "the event was handled")
    assert [result.result for result in results if result.ready()] == [2]


def test_each_handler_runs_once_with_multiple_publishers_and_workers(
    bus, other_bus, make_worker, log
):
    workers = [make_worker("", slots=2) for _ in range(2)]
    bus.declare()
    topics = [f"orders.{number}" for number in range(20)]
    for number, topic in enumerate(topics):
        (bus, other_bus)[number % 2].publish(topic)
    while sum(worker.step(slot) for worker in workers for slot in range(2)):
        pass
    handlers = ("audit", "billing", "mail")
    assert sorted(log.read()) == sorted(f"{one} {topic}" for one in handlers for topic in topics)


@pytest.mark.slow
@pytest.mark.parametrize("options", DATA_LOSS_WORKERS.values(), ids=DATA_LOSS_WORKERS)
def test_subscriptions_are_restored_after_redis_loses_its_data(
    app, other_bus, start, start_redis, log, options
):
    server = start_redis(keep=False)
    other_bus.app.conf.broker_url = server.url
    start(broker_url=server.url, **options)
    assert len(other_bus.publish("refunds")) == 2
    log.wait(2)
    server.restart()
    wait_until(
        lambda: server.client.hlen("strategies:subscriptions") == 4, "subscriptions are restored"
    )
    assert len(other_bus.publish("orders")) == 2
    assert sorted(log.wait(4)[2:]) == ["audit orders", "mail orders"]


def test_event_published_by_a_task_inherits_the_tenant(app, bus, make_worker, redis):
    app.conf.strategies_fair_share = True
    bus.publish("relay", headers={"fair_key": "acme"})
    make_worker("relay").drain()
    messages = map(json.loads, redis.client.lrange("audit", 0, -1))
    assert [message["headers"]["fair_key"] for message in messages] == ["acme", "acme"]


def test_latest_declaration_replaces_a_subscription(bus, other_bus, redis):
    bus.declare()

    @other_bus.on("refunds", queue="mail", name="mail")
    def mail(topic, payload):
        """Subscribe to a topic that the previous version did not match."""

    other_bus.declare()
    assert len(bus.publish("orders")) == 1
    assert len(bus.publish("refunds")) == 3
    bus.unsubscribe("audit")
    assert redis.client.hkeys("strategies:subscriptions") == ["billing", "mail", "relay"]


def test_tenants_share_events_fairly(app, bus, make_worker, log, redis):
    fair = {
        "strategies_fair_share": True,
        "strategies_event_fair_share": "tests.contrib.topics.project:get_tenant",
    }
    app.conf.update(fair)
    for tenant in "aaabb":
        bus.publish(f"users.{tenant}", {"tenant": tenant})
    bus.publish("users.unknown")  # The function expects a payload.
    make_worker("audit").drain()
    tenants = ["a", "b", "unknown", "a", "b", "a"]
    assert log.read() == [f"audit users.{tenant}" for tenant in tenants]


def test_a_tenant_block_comes_before_the_function_for_events(app, bus, redis):
    app.conf.update(strategies_fair_share=True, strategies_event_fair_share=lambda *_: "function")
    with celery_strategies.tenant("block"):
        bus.publish("users")
    assert json.loads(redis.client.lindex("audit", 0))["headers"]["fair_key"] == "block"


def test_strict_mode_raises_for_an_invalid_event_tenant(app, bus):
    app.conf.update(strategies_fair_share=True, strategies_strict=True)
    app.conf.strategies_event_fair_share = "tests.contrib.topics.project:get_tenant"
    with pytest.raises(FairShareError, match="a tenant must have a weight"):
        bus.publish("users", {"tenant": ("a", 0)})
    with pytest.raises(FairShareError, match=r"_event_fair_share raised KeyError\('tenant'\) for"):
        bus.publish("users", {})


def test_eager_events_do_not_need_a_broker(log, redis):
    with Celery("eager", set_as_current=False) as app:
        app.conf.task_always_eager = True
        results = add_handlers(app, redis.url).publish("refunds", 5)
    assert log.read() == ["audit refunds", "billing refunds"]
    assert [result.get() for result in results] == [None, 5]


def test_invalid_pattern_is_rejected(bus):
    for pattern in ("orders*", "a..b", ""):
        with pytest.raises(ImproperlyConfigured, match="must be words"):
            bus.on(pattern, queue="one")


def test_queues_bound_to_a_topic_exchange_are_consumed(app, make_worker, log):
    news = {"exchange": "news", "exchange_type": "topic", "routing_key": "eu.#"}
    worker = make_worker("europe", task_queues={"europe": news})
    for topic in ("eu.de", "us.ny", "eu.fr"):
        exchange = Exchange("news", type="topic")
        app.send_task("work", [topic], exchange="news", routing_key=topic, declare=[exchange])
    worker.drain()
    assert log.read() == ["eu.de", "eu.fr"]
