"""When a worker without remote control chooses a server of its failover list anew."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from celery_strategies.worker.slots import fail_over_if_unreachable


@pytest.fixture
def server(start_redis):
    return start_redis()


@pytest.fixture
def consumer(server, make_worker):
    """Celery's consumer, in a worker whose sidecar has loaded but has not sent its first heartbeat."""
    context = make_worker(broker_url=server.url).context
    context.table.worker.sidecar_started, context.table.worker.next_heartbeat_at = True, 0
    return Mock(pool=Mock(context=context, table=context.table))


def test_a_late_sidecar_does_not_move_a_worker_off_a_server_that_takes_no_more_clients(
    server, consumer
):
    server.client.config_set("maxclients", 1)
    fail_over_if_unreachable(consumer)
    server.client.config_set("maxclients", 100)
    assert not consumer.connection_for_read.called


def test_a_server_that_is_down_is_left(server, consumer):
    server.stop()
    fail_over_if_unreachable(consumer)
    server.start()
    assert consumer.connection_for_read.called
