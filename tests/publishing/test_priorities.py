"""Default priorities, and the mapping from priorities to Redis lists."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import redis
from celery import Celery
from kombu import Exchange, Queue
from kombu.transport.redis import Channel

from tests.publishing.conftest import Broker

MakeApp = Callable[..., Celery]


def test_each_priority_has_its_own_list(broker: Broker, make_app: MakeApp) -> None:
    app = make_app(strategies_priority_levels=3)
    for priority in (0, 1, 2, 2, 7):
        app.send_task("add", priority=priority)
    # With three levels, priority 7 is clamped to 2.
    assert broker.get_list_lengths() == {"celery": 1, "celery\x06\x161": 1, "celery\x06\x162": 3}


@pytest.mark.parametrize(
    ("conf", "priority"),
    [
        ({"strategies_priority_levels": 3}, 1),
        ({"strategies_priority_levels": 1}, 0),
        ({"strategies_priority_levels": 3, "strategies_default_priority": 2}, 2),
        ({"strategies_priority_levels": 3, "task_default_priority": 0}, 0),
        ({"strategies_priority_levels": {"others": 3}}, 0),
        ({"strategies_strategy": "max_len", "task_queue_max_priority": 4}, 0),
    ],
)
def test_task_without_a_priority_gets_the_default(
    broker: Broker, make_app: MakeApp, conf: dict[str, Any], priority: int
) -> None:
    make_app(**conf).tasks["add"].delay()
    (name,) = broker.get_list_lengths()
    assert name == ("celery" if priority == 0 else f"celery\x06\x16{priority}")
    assert broker.get_messages(name)[0].priority == priority


def test_a_queues_max_priority_puts_no_job_where_stock_workers_do_not_look(
    broker: Broker, make_app: MakeApp
) -> None:
    app = make_app(strategies_fair_share=True, task_queue_max_priority=10)
    for priority in (None, *range(10)):
        app.send_task("mailer.send", queue="mail", priority=priority)
    lists = {"mail": 4, "mail\x06\x163": 3, "mail\x06\x166": 3, "mail\x06\x169": 1}
    assert broker.get_list_lengths() == lists


def test_priority_steps_do_not_leak_on_a_shared_connection(
    broker: Broker, make_app: MakeApp
) -> None:
    configured = make_app(strategies_priority_levels={"a": 5})
    stock = make_app()
    with configured.connection_for_write() as connection:
        for app, queue in ((stock, "s"), (configured, "a"), (configured, "b"), (stock, "s")):
            app.send_task("add", queue=queue, priority=4, connection=connection)
    # Kombu's own steps are 0, 3, 6 and 9.
    assert broker.get_list_lengths() == {"s\x06\x163": 2, "a\x06\x164": 1, "b\x06\x163": 1}


def test_retried_publish_uses_the_same_list(
    broker: Broker, make_app: MakeApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    put, channels = Channel._put, []

    def fail_once(channel: Channel, *args: Any, **options: Any) -> None:
        channels.append(channel)
        if len(channels) == 1:
            raise redis.ConnectionError("lost")
        put(channel, *args, **options)

    monkeypatch.setattr(Channel, "_put", fail_once)
    app = make_app(strategies_priority_levels={"a": 5})
    with app.producer_pool.acquire(block=True) as producer:
        app.send_task("add", queue="a", priority=4, producer=producer)
        app.send_task("add", queue="b", priority=4, producer=producer)
    assert broker.get_list_lengths() == {"a\x06\x164": 1, "b\x06\x163": 1}
    assert channels[0] is not channels[1]


def test_exchange_routing_uses_the_levels_of_known_queues_only(
    broker: Broker, make_app: MakeApp
) -> None:
    own, foreign = (Queue(name, Exchange("papers"), "sport") for name in ("own", "foreign"))
    app = make_app(strategies_priority_levels=5, task_queues=[own], task_default_queue="own")
    app.send_task("add", exchange="papers", routing_key="sport", priority=4, declare=[own, foreign])
    assert broker.get_list_lengths() == {"own\x06\x164": 1, "foreign\x06\x163": 1}


def test_each_queue_of_a_topic_exchange_gets_its_own_steps(
    broker: Broker, make_app: MakeApp
) -> None:
    queues = [Queue(name, Exchange("papers", "topic"), "sport.#") for name in ("own", "plain")]
    app = make_app(
        strategies_priority_levels={"own": 3}, task_queues=queues, task_default_queue="own"
    )
    for queue in ("own", "plain"):
        app.send_task("add", queue=queue, routing_key="sport.x", priority=1, declare=queues)
    assert broker.get_list_lengths() == {"own\x06\x161": 2, "plain": 2}
