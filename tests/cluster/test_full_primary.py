"""A worker can start, and end its jobs, although the primary of its partition is full."""

from __future__ import annotations

from contextlib import suppress

import pytest
from celery import chord
from redis.exceptions import ResponseError

from celery_strategies.broker.full_redis import allow_declarations_when_full


@pytest.mark.parametrize("queue", ["jobs", "unmapped"])
def test_a_queue_is_declared_on_full_primaries(app, cluster, map_queues, queue):
    map_queues(jobs="a")
    try:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 1)
        with app.connection_for_read() as connection:
            channel = allow_declarations_when_full(connection).default_channel
            assert app.amqp.queues[queue](channel).declare() == queue
    finally:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 0)


def test_a_chord_ends_on_full_primaries(app, cluster, map_queues, make_worker):
    map_queues(jobs="a")
    app.conf.update(task_ignore_result=False, task_publish_retry=False)

    @app.task(name="echo", shared=False)
    def echo(value):
        return value

    result = chord([echo.s(1), echo.s(2)], echo.s()).delay()
    worker = make_worker()
    clients = [primary.client for primary in cluster.get_primaries()]
    try:
        for client in clients:
            # Large enough for the margin to dwarf the buffers that come and go.
            for key in map(str, range(100)):
                with suppress(ResponseError):  # The key is another primary's.
                    client.setrange(key, 30_000_000, "x")
                    break
            client.config_set("maxmemory", int(0.9 * client.info("memory")["used_memory"]))
        worker.drain()
        assert app.backend.get_result(result.id) == [1, 2]
    finally:
        for client in clients:
            client.config_set("maxmemory", 0)
