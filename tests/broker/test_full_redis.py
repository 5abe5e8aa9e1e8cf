"""On a full Redis, a worker's declarations store what Kombu would. Scripts and probes leave little behind."""

from __future__ import annotations

from contextlib import closing, suppress

import pytest
from kombu import Connection, Exchange, Producer, Queue
from kombu.exceptions import OperationalError
from redis.exceptions import ResponseError

from celery_strategies.broker.full_redis import allow_declarations_when_full, write_even_if_full
from celery_strategies.broker.operations.diagnostics import probe_worker_commands
from celery_strategies.broker.scripts import PATHS, load_script
from celery_strategies.contrib.topics.store import Subscription, SubscriptionStore
from tests.broker.fleet import Fleet

QUEUE = Queue("jobs", Exchange("orders", "topic"), "orders.*")


def read_sets(client):
    return {key: client.smembers(key) for key in client.scan_iter(_type="set")}


@pytest.mark.parametrize("prefix", ["", "app:"])
def test_a_queue_is_declared_and_deleted_as_on_a_server_with_room(start_redis, prefix):
    server, options = start_redis(), {"global_keyprefix": prefix}
    with Connection(server.url, transport_options=options) as connection:
        QUEUE(connection).declare()
    expected = read_sets(server.client)
    server.client.flushall()
    server.client.lpush(f"{prefix}jobs", "a", "b")
    server.client.config_set("maxmemory", 1)
    with Connection(server.url, transport_options=options) as connection:
        connection.connect()
        for _ in range(2):
            allow_declarations_when_full(connection)
        with connection.channel(), connection.channel() as channel:
            channel.qos.restore_visible(interval=1)
            QUEUE(channel).declare()
            assert read_sets(server.client) == expected
            assert QUEUE(channel).queue_declare().message_count == 2
            QUEUE(channel).delete()
    assert server.client.keys() == []


def test_a_subscriber_sees_the_refusal_of_its_own_write(start_redis):
    server, news = start_redis(), Queue("news", Exchange("news", "fanout"))
    with Connection(server.url) as connection:
        connection.connect()
        allow_declarations_when_full(connection)
        with connection.Consumer(news, callbacks=[lambda *_: server.client.set("one more", 1)]):
            connection.drain_events(timeout=10)  # Until Redis has confirmed the subscription.
            server.client.config_set("maxmemory", 1)
            connection.Producer().publish("hello", exchange=news.exchange)
            with pytest.raises(ResponseError, match="maxmemory"):
                connection.drain_events(timeout=10)


@pytest.mark.timeout(30)
def test_a_refused_subscriber_does_not_block_if_its_socket_only_seems_readable(start_redis, caplog):
    server, news = start_redis(), Queue("news", Exchange("news", "fanout"))
    with Connection(server.url) as connection:
        connection.connect()
        allow_declarations_when_full(connection)
        with connection.Consumer(news) as consumer:
            server.client.config_set("maxmemory", 1)
            with suppress(TimeoutError):
                connection.drain_events(timeout=0.5)
            if "refuses a subscription" not in caplog.text:
                pytest.skip("needs a server that refuses subscriptions when it is full")
            assert not consumer.channel.handlers["LISTEN"]()
            server.client.config_set("maxmemory", 0)


def test_all_scripts_together_take_little_of_a_small_server(start_redis):
    """From Redis 7.4 on, the compiled code in Lua's heap counts toward ``maxmemory``, as the source always has."""
    client = start_redis(keep=False).client
    for name in PATHS:
        if not name.startswith("_"):
            client.script_load(load_script(name).source)
    heap_bytes = 1024 * client.eval("collectgarbage() return collectgarbage('count')", 0)
    assert client.info("memory")["used_memory_scripts"] + heap_bytes < 2_000_000


def test_the_source_of_the_scripts_is_sent_only_once(start_redis):
    server = start_redis("--maxmemory", "1")
    with Connection(server.url) as connection:
        for member in "abc":
            write_even_if_full(connection.default_channel, "SADD", "bindings", member)
    assert read_sets(server.client) == {"bindings": {"a", "b", "c"}}
    assert server.client.info("commandstats")["cmdstat_eval"]["calls"] == 1


def test_doctor_cleans_up_if_redis_fills_during_its_probe(start_redis, monkeypatch):
    server = start_redis()
    with closing(Fleet(server)) as fleet:
        heartbeat = fleet.store.heartbeat

        def fill_redis(*arguments):
            server.client.config_set("maxmemory", 1)
            return heartbeat(*arguments)

        monkeypatch.setattr(fleet.store, "heartbeat", fill_redis)
        probe_worker_commands(fleet.store)
    assert server.client.keys("*doctor*") == []


def test_subscriptions_are_saved(start_redis):
    server, subscriptions = start_redis("--maxmemory", "1"), {"task": Subscription("jobs", ("a",))}
    with Connection(server.url) as connection:
        store = SubscriptionStore(Producer(connection), {})
        store.save(subscriptions)
        assert store.get_all() == subscriptions


def test_other_errors_are_raised(redis):
    redis.client.mset({"_kombu.binding.orders": "", "strategies:subscriptions": ""})
    with Connection(redis.url) as connection:
        connection.connect()
        with pytest.raises(ResponseError, match="WRONGTYPE"):
            QUEUE(allow_declarations_when_full(connection)).declare()
        with pytest.raises(OperationalError, match="WRONGTYPE"):
            SubscriptionStore(Producer(connection), {"max_retries": 0}).get_all()
