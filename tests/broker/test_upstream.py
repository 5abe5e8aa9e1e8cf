"""Pin the private names of redis-py, Kombu and Celery on which the broker relies."""

from __future__ import annotations

import json
import select

import kombu
import pytest
from redis import Connection
from redis.connection import DefaultParser

from celery_strategies.broker import upstream
from celery_strategies.broker.events import EventBuffer
from tests.support.redis_server import free_port


@pytest.mark.parametrize("parser", [DefaultParser, upstream.PUSH_PARSER], ids=["default", "python"])
def test_the_socket_and_the_parsers_buffer_are_accessible(redis, parser):
    connection = Connection(port=redis.port, protocol=2, parser_class=parser)
    connection.connect()
    connection.send_packed_command([b"SET key 1\r\nEXISTS key\r\n"])
    assert select.select([upstream.get_fileno(connection)], [], [], 5)[0]
    assert connection.read_response() == b"OK"
    assert upstream.has_buffered_data(connection)
    assert connection.read_response() == 1
    assert not upstream.has_buffered_data(connection)
    connection.disconnect()


def test_invalidations_reach_their_handler(redis):
    connection = Connection(port=redis.port, protocol=3, parser_class=upstream.PUSH_PARSER)
    invalidations = []
    connection.connect()
    upstream.set_invalidation_handler(connection, invalidations.append)
    connection.send_packed_command([b"CLIENT TRACKING ON\r\nEXISTS key\r\n"])
    assert [connection.read_response() for _ in range(2)] == [b"OK", 0]
    redis.client.set("key", 1)
    upstream.read_reply_or_push(connection)
    assert invalidations == [[b"invalidate", [b"key"]]]
    connection.disconnect()


def test_an_offline_channel_builds_fanout_messages_without_a_server():
    buffer = EventBuffer()
    with kombu.Connection(f"redis://127.0.0.1:{free_port()}/3") as connection:
        producer = kombu.Producer(
            buffer.open_channel(connection), kombu.Exchange("events", "fanout")
        )
        producer.publish({}, routing_key="task.started", headers={"n": 1})
    [(topic, message)] = buffer.take()
    assert (topic, json.loads(message)["headers"]) == ("/3.events/task.started", {"n": 1})


def test_only_a_result_consumer_that_awaits_nothing_is_stopped(app):
    consumer = app.backend.result_consumer
    consumer.consume_from("awaited")
    upstream.stop_unless_subscribed(consumer)
    assert consumer._pubsub.connection is not None
    consumer.cancel_for("awaited")
    upstream.stop_unless_subscribed(consumer)
    assert (consumer._pubsub.connection is None) == hasattr(consumer, "_locked")
