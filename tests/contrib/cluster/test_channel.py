"""Kombu's and Celery's own calls reach all partitions."""

from __future__ import annotations

import pytest
from kombu.exceptions import ChannelError

from celery_strategies import BacklogFullError, Client, setup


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


def test_a_passive_declare_finds_a_queue_that_no_worker_has_served_in_its_partition(
    app, map_queues, send
):
    map_queues(jobs="a", empty="b")
    send("a b c")
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("jobs", passive=True).message_count == 3
        with pytest.raises(ChannelError, match="NOT_FOUND"):
            connection.default_channel.queue_declare("empty", passive=True)


def test_a_revoke_is_stored_in_all_partitions_including_former_ones(app, cluster, map_queues, send):
    setup(app)
    map_queues(jobs="former")
    send("a", task_id="a")
    map_queues(jobs=["a", "b"])
    app.control.revoke("a")
    found = {key for each in cluster.get_primaries() for key in each.client.keys("*:revoked")}
    assert found == {f"{{{name}}}:strategies:revoked" for name in ("default", "former", "a", "b")}


def test_deletion_and_the_removal_of_all_data_reach_all_partitions(
    app, cluster, map_queues, send, make_worker, command
):
    def delete():
        with app.connection() as connection:
            queue = app.amqp.queues["jobs"](connection.default_channel)
            queue.declare()
            queue.delete()

    setup(app)
    map_queues(jobs=["a", "b"])
    send("job " * 20, tenant="acme")
    send("reminder " * 20, tenant="acme", countdown=3600)
    worker = make_worker(strategies_partition="a")
    worker.run_sidecar()
    delete()
    assert Client(app).get_backlog("jobs").total == 20
    worker.drain()  # A reminder that no slot has scheduled would be handed back.
    worker.stop()
    assert "would be lost" in command("remove-data --force", exit_code=1)
    delete()
    assert Client(app).get_backlog("jobs").total == 0
    command("remove-data --force")
    assert not [key for node in cluster.get_primaries() for key in node.client.keys("*strategies*")]


@pytest.mark.parametrize("partitions", ["a", ["a", "b"]])
def test_the_backlog_limit_counts_all_partitions(
    app, cluster, map_queues, send, make_worker, command, partitions
):
    setup(app)
    app.conf.strategies_max_backlog = 30
    map_queues(jobs=partitions)
    send("job " * 20, tenant="acme")
    make_worker(strategies_partition="a").run_sidecar()
    send("job " * 10, tenant="acme")
    with pytest.raises(BacklogFullError) as caught:
        send("job", tenant="acme")
    assert caught.value.count == 30
    send("job", tenant="bolt")
    assert command("tenants").count("backlog full in jobs") == 1
