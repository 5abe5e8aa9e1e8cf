"""Pin the private names of redis-py on which the connections rely."""

from __future__ import annotations

import select

from redis import Connection

from celery_strategies.broker import upstream


def test_the_socket_the_parsers_buffer_and_invalidations_are_accessible(redis):
    connection, invalidations = Connection(port=redis.port, protocol=3), []
    connection.connect()
    upstream.set_invalidation_handler(connection, invalidations.append)
    connection.send_packed_command([b"CLIENT TRACKING ON\r\nEXISTS key\r\n"])
    assert select.select([upstream.get_fileno(connection)], [], [], 5)[0]
    assert connection.read_response() == b"OK"
    assert upstream.has_buffered_data(connection)
    assert connection.read_response() == 0
    redis.client.set("key", 1)
    connection.read_response(push_request=True)
    assert invalidations == [[b"invalidate", [b"key"]]]
    connection.disconnect()
