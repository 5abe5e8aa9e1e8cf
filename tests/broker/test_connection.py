"""Wrong uses of a connection raise errors that their callers handle."""

from __future__ import annotations

import pytest
from kombu import Connection

from celery_strategies import ImproperlyConfigured
from celery_strategies.broker.connect import Broker
from celery_strategies.broker.connection import ConnectionLost, TrackingConnection
from celery_strategies.broker.subscriptions import SubscriptionStore


def test_waiting_on_a_closed_connection_fails_because_nothing_is_tracked(redis):
    connection = TrackingConnection(Broker([Connection(redis.url)]), 5)
    assert connection.enable_tracking()
    connection.close()
    with pytest.raises(ConnectionLost):
        connection.wait_for_invalidation(60)


def test_subscriptions_need_redis():
    with Connection("memory://") as connection, pytest.raises(ImproperlyConfigured, match="Redis"):
        SubscriptionStore(connection.Producer(), {})
