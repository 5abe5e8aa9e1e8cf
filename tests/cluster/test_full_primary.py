"""A worker can start although the primary of its partition is full."""

from __future__ import annotations

import pytest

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
