"""Extend Kombu's ``queue_purge`` to the jobs that workers have moved out of Kombu's lists."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from kombu.exceptions import OperationalError
from redis import Redis

from celery_strategies.broker.connect import get_kombu_names, open_store
from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.broker.keys import DEFAULT_NAMES, Keys
from celery_strategies.broker.models import ALL_PRIORITIES, QueueSpec


def purge_hidden_jobs(channel: Any, queue: str) -> int:
    """Delete the jobs of a queue that Kombu does not see, and return their number.

    These are the scheduled, throttled and classified jobs, and those in additional priority levels. For a queue that
    has none, no script runs, so an app that does not use the package needs no further permission.

    Args:
        channel: A channel of Kombu's Redis transport.
        queue: The name of the queue.

    Raises:
        OperationalError: The connection failed.
    """
    connection = channel.connection.client
    keys = Keys(get_kombu_names(connection))
    evidence = [keys.state(queue), keys.scheduled(queue), keys.consumers(queue)]
    # With a custom separator, such a list may be another queue. Workers refuse to start in that case.
    if keys.names.sep == DEFAULT_NAMES.sep:
        evidence += keys.kombu_lists([QueueSpec(queue, ALL_PRIORITIES)])
    try:
        # A plain client, because Kombu's adds the key prefix to only some commands.
        if not Redis(connection_pool=channel.pool).exists(*evidence):
            return 0
    except ResponseError:  # An ACL may forbid these keys to an app that does not use the package.
        return 0
    try:
        with closing(open_store(connection)) as store:
            return store.purge(queue)
    except ConnectionLost as error:
        raise OperationalError(str(error)) from error
