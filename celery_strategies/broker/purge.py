"""Extend Kombu's ``queue_purge`` to the jobs that workers have moved out of Kombu's lists."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Any

from kombu.exceptions import OperationalError
from redis import Redis

from celery_strategies.broker.connect import get_kombu_names, open_store
from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import QueueSpec


def purge_hidden_jobs(channel: Any, queue: str, used_priorities: Iterable[int]) -> int:
    """Delete the jobs of a queue that Kombu does not see, and return their number.

    These are the scheduled, throttled and classified jobs, and those in additional priority levels. For a queue that
    has none, no script runs, so an app that does not use the package needs no further permission.

    Args:
        channel: A channel of Kombu's Redis transport.
        queue: The name of the queue.
        used_priorities: The priorities for which the queue's app has lists.

    Raises:
        OperationalError: The connection failed.
    """
    connection = channel.connection.client
    keys = Keys(get_kombu_names(connection))
    priorities = keys.get_own_priorities(used_priorities)
    lists = keys.kombu_lists([QueueSpec(queue, priorities)])
    evidence = [keys.state(queue), keys.scheduled(queue), *lists]
    try:
        # A plain client, because Kombu's adds the key prefix to only some commands.
        if not Redis(connection_pool=channel.pool).exists(*evidence):
            return 0
    except ResponseError:  # An ACL may forbid these keys to an app that does not use the package.
        return 0
    try:
        with closing(open_store(connection)) as store:
            return store.purge(queue, priorities)
    except ConnectionLost as error:
        raise OperationalError(str(error)) from error
