"""The private names of Kombu, Celery and redis-py that the transport and the result backend override."""

from __future__ import annotations

import pytest
import redis
from celery.backends.redis import RedisBackend
from celery.backends.redis import ResultConsumer as CeleryResultConsumer
from kombu.transport.redis import Channel as KombuChannel
from kombu.transport.redis import MultiChannelPoller

from celery_strategies.cluster.backend import ClusterBackend, ResultConsumer
from celery_strategies.cluster.nodes import ClusterConnection
from celery_strategies.cluster.transport import Channel, _Poller


@pytest.mark.parametrize(
    ("ours", "theirs", "names"),
    [
        (
            Channel,
            KombuChannel,
            "_get_client _connparams _disconnect_pools _put _get _size _has_queue _purge _delete _brpop_read",
        ),
        (Channel, KombuChannel, "_queue_bind _put_fanout"),
        (
            _Poller,
            MultiChannelPoller,
            "_register_LISTEN",
        ),
        (ClusterBackend, RedisBackend, "_params_from_url _create_client"),
        (ResultConsumer, CeleryResultConsumer, "_reconnect_pubsub"),
        (ClusterConnection, redis.Connection, "_connect"),
    ],
)
def test_the_overridden_methods_exist(ours, theirs, names):
    for name in names.split():
        assert name in vars(ours)
        assert callable(getattr(theirs, name))


def test_kombu_creates_every_client_through_its_client_attribute(app):
    with app.connection_for_write() as connection:
        channel = connection.default_channel
        channel.Client = lambda **options: options
        with channel.conn_or_acquire() as options:
            assert options["connection_pool"] is channel.pool
        channel.Client = channel._get_client()


def test_a_result_consumer_lists_the_keys_that_it_waits_for(app):
    app.backend.result_consumer.consume_from("id")
    assert app.backend.result_consumer.subscribed_to == {app.backend.get_key_for_task("id")}
