"""After ``setup()``, ``queue_declare`` and ``revoke`` reach all partitions."""

from __future__ import annotations

import pytest

from celery_strategies import setup


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("passive", [False, True])
def test_queue_declare_counts_all_partitions(
    app, cluster, map_queues, send, make_worker, passive, is_full
):
    setup(app)
    map_queues(jobs=["a", "b"])
    send("job " * 40, tenant="acme")
    worker = make_worker(strategies_partition="a")
    worker.step()
    try:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", int(is_full))
        with app.connection() as connection:
            assert connection.default_channel.queue_declare("jobs", passive).message_count == 39
            assert connection.default_channel._size("jobs") == 39
    finally:
        for primary in cluster.get_primaries():
            primary.client.config_set("maxmemory", 0)


def test_a_revoke_is_stored_in_all_partitions_including_former_ones(app, cluster, map_queues, send):
    setup(app)
    map_queues(jobs="former")
    send("a", task_id="a")
    map_queues(jobs=["a", "b"])
    app.control.revoke("a")
    found = {key for each in cluster.get_primaries() for key in each.client.keys("*:revoked")}
    assert found == {f"{{{name}}}:strategies:revoked" for name in ("default", "former", "a", "b")}
