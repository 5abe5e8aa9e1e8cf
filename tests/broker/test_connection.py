"""Wrong uses of a connection raise errors that their callers handle."""

from __future__ import annotations

import pytest
from kombu import Connection

from celery_strategies import ImproperlyConfigured
from celery_strategies.contrib.topics.store import SubscriptionStore


def test_subscriptions_need_redis():
    with Connection("memory://") as connection, pytest.raises(ImproperlyConfigured, match="Redis"):
        SubscriptionStore(connection.Producer(), {})
