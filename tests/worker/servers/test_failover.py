"""When a worker's main process reconnects, or chooses a server of its failover list anew."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from celery import bootsteps
from celery.worker.pidbox import gPidbox
from redis import ResponseError

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.worker.reconnect import reconnect_on_temporary_errors
from celery_strategies.worker.slots import fail_over_if_unreachable, run_with_reconnect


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


def test_only_a_temporary_refusal_counts_as_a_lost_connection(server):
    server.client.set("text", "a")
    with pytest.raises(ResponseError, match="WRONGTYPE"), reconnect_on_temporary_errors():
        server.client.lpush("text", "b")
    server.client.config_set("min-replicas-to-write", 1)
    with pytest.raises(ConnectionLost, match="NOREPLICAS"), reconnect_on_temporary_errors():
        server.client.set("text", "b")
    with pytest.raises(ConnectionLost, match="NOREPLICAS"), reconnect_on_temporary_errors():
        server.client.pipeline().set("text", "b").execute()


@pytest.mark.parametrize(
    "error",
    [ResponseError("MISCONF Errors writing to the AOF file"), EOFError()],
    ids=["temporary refusal", "socket closed by another greenlet"],
)
def test_a_green_workers_remote_control_restarts(app, error):
    consumer = Mock(
        app=app,
        hostname="worker",
        blueprint=Mock(state=bootsteps.RUN),
        connection_errors=(OSError,),
    )
    consumer.connection = None  # Ends the loop once it has connected.
    consumer.connection_for_read.side_effect = [error, app.connection_for_read()]
    run_with_reconnect(gPidbox(consumer), Mock(), consumer)
    assert consumer.connection_for_read.call_count == 2
