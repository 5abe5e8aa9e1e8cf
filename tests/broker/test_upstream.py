"""Pin the private names of redis-py and Kombu on which the broker relies."""

from __future__ import annotations

import json
import select

import kombu
import pytest
from redis import Connection

from celery_strategies.broker import upstream
from celery_strategies.broker.events import EventBuffer
from tests.support.redis_server import free_port


@pytest.mark.parametrize(
    "options", [upstream.RESP2_OPTIONS, upstream.RESP3_OPTIONS], ids=["default", "python"]
)
def test_the_socket_and_the_parsers_buffer_are_accessible(redis, options):
    connection = Connection(port=redis.port, **options)
    connection.connect()
    connection.send_packed_command([b"SET key 1\r\nEXISTS key\r\n"])
    assert select.select([upstream.get_fileno(connection)], [], [], 5)[0]
    assert connection.read_response() == b"OK"
    assert upstream.has_buffered_data(connection)
    assert connection.read_response() == 1
    assert not upstream.has_buffered_data(connection)
    connection.disconnect()


@pytest.mark.skipif(not upstream.RESP3_OPTIONS, reason="redis-py 4 has no RESP3")
def test_invalidations_reach_their_handler(redis):
    connection = Connection(port=redis.port, **upstream.RESP3_OPTIONS)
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
