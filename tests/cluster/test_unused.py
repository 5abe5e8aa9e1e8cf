"""Unused connections are closed on every shard."""

from __future__ import annotations

from celery_strategies.broker.unused import close_unused_of_backend, close_unused_of_producers


def is_open(pool):
    return any(each._sock for each in pool._available_connections)


def test_a_producer_closes_its_connections_to_other_partitions(cluster, app, map_queues, send):
    map_queues(jobs="a")
    send("first")
    with app.pool.acquire() as connection:
        [pool] = connection.default_channel.get_shard_pools()
    assert is_open(pool)
    close_unused_of_producers(app.pool)
    assert not is_open(pool)
    send("second")


def test_a_backend_closes_its_connections_to_all_shards(cluster, app):
    for number in range(20):
        app.backend.store_result(str(number), number, "SUCCESS")
    pools = app.backend.client.get_shard_pools()
    assert sum(map(is_open, pools)) > 1
    close_unused_of_backend(app.backend)
    assert not any(map(is_open, pools))
    assert app.backend.get_result("7") == 7
