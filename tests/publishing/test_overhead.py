"""What a publish does not do: patch Kombu, send more commands, or inspect its task again."""

from __future__ import annotations

import inspect
from unittest import mock

import pytest
from celery import chain, group, signals
from kombu import Exchange, Queue
from kombu.transport.redis import Channel

from celery_strategies import limit, tenant

CONFS = {
    "strategy": {"strategies_strategy": "round_robin"},
    "headers": {"strategies_fair_share": True},
    "resolver": {"strategies_fair_share": lambda job: job.argument("x")},
    "groups": {"strategies_group_mode": "fifo", "strategies_group_key": lambda _: "a"},
    "limits": {"strategies_limits": {"tasks": {"add": {"to": 1}}}},
    "other_levels": {"strategies_priority_levels": {"others": 3}},
}
TOPIC_QUEUES = [Queue(name, Exchange("papers", "topic"), "sport.#") for name in ("plain", "own")]


@pytest.fixture
def patched(monkeypatch):
    """Return a list that says for each message whether Kombu was patched while it was pushed."""
    put, flags = Channel._put, []

    def record(channel, *args, **options):
        flags.append("_q_for_pri" in vars(channel))
        put(channel, *args, **options)

    monkeypatch.setattr(Channel, "_put", record)
    return flags


def publish_in_every_way(app):
    add = app.tasks["add"]
    add.delay(1)
    add.apply_async([1], priority=4, countdown=60, retries=1)
    add.apply_async([1], queue="reports", headers={"fair_key": "acme"})
    add.apply_async([1], exchange="celery", routing_key="celery")
    app.send_task("elsewhere")
    chain(add.s(1), add.s(2)).delay()
    group(add.s(1), add.s(2)).delay()


@pytest.mark.parametrize("conf", CONFS.values(), ids=CONFS)
def test_without_priority_levels_kombu_is_not_patched(make_app, patched, conf):
    publish_in_every_way(make_app(**conf))
    assert patched == [False] * 8


def test_a_block_and_a_declared_limit_do_not_patch_kombu(broker, make_app, patched):
    add = limit(to=1)(make_app(strategies_fair_share=True).tasks["add"])
    with tenant("acme"):
        add.delay()
    assert (patched, broker.get_tenants()) == ([False], [("acme", None)])


def test_only_a_publish_to_a_queue_with_levels_patches_kombu(make_app, patched):
    app = make_app(strategies_priority_levels={"a": 3})
    for queue in "aba":
        app.send_task("add", queue=queue, priority=1)
    assert patched == [True, False, True]


def test_levels_apply_to_a_routed_message_whose_priority_a_receiver_sets(broker, make_app):
    def set_priority(properties, **_):
        properties["priority"] = 1

    app = make_app(strategies_priority_levels={"own": 3}, task_queues=TOPIC_QUEUES)
    signals.before_task_publish.connect(set_priority)
    try:
        app.send_task("add", queue="plain", routing_key="sport.x", declare=TOPIC_QUEUES)
    finally:
        signals.before_task_publish.disconnect(set_priority)
    assert broker.get_list_lengths() == {"own\x06\x161": 1, "plain": 1}


def test_a_routed_message_without_a_priority_gets_a_level_although_the_steps_lack_0(
    broker, make_app
):
    app = make_app(strategies_priority_levels={"own": 3}, task_queues=TOPIC_QUEUES)
    app.conf.broker_transport_options = {"priority_steps": [1, 5]}
    app.send_task("add", queue="plain", routing_key="sport.x", declare=TOPIC_QUEUES)
    assert broker.client.llen("own") == 1


@pytest.mark.parametrize("conf", [*CONFS.values(), {"strategies_priority_levels": 3}])
def test_a_publish_sends_the_commands_of_stock_celery(broker, make_app, conf):
    def count_commands(app):
        publish_in_every_way(app)  # Connects, and declares the queues.
        broker.client.config_resetstat()
        publish_in_every_way(app)
        stats = broker.client.info("commandstats")
        # redis-py checks its connection from time to time.
        return {name: each["calls"] for name, each in stats.items() if name != "cmdstat_ping"}

    assert count_commands(make_app(**conf)) == count_commands(make_app())


def test_the_signature_of_a_task_is_computed_once_for_each_function(broker, make_app):
    add = make_app(**CONFS["resolver"]).tasks["add"]
    add.delay("a")
    with mock.patch("inspect.signature", wraps=inspect.signature) as signature:
        add.delay("b")
    signature.assert_not_called()

    def swapped(y, x):
        pass

    with mock.patch.object(add, "run", swapped):
        add.delay("c", "d")
    add.delay("e", "f")
    assert [name for name, _ in broker.get_tenants()] == ["a", "b", "d", "e"]
