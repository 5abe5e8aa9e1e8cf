"""Extend Kombu's ``queue_purge`` to the jobs that workers have moved out of Kombu's lists."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing
from typing import Any

from kombu.exceptions import OperationalError
from redis import Redis

from celery_strategies.broker import audit
from celery_strategies.broker.connect import get_kombu_names, open_store
from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import QueueSpec


def purge_hidden_jobs(
    channel: Any, queue: str, used_priorities: Iterable[int], already_deleted: int
) -> int:
    """Delete the jobs of a queue that Kombu does not see, record the purge in the audit log, and return their number.

    These are the scheduled, throttled and classified jobs, and those in additional priority levels. For a queue that
    shows no trace of the package, no script runs, so an app that does not use it needs no further permission.

    Args:
        channel: A channel of Kombu's Redis transport.
        queue: The name of the queue.
        used_priorities: The priorities for which the queue's app has lists.
        already_deleted: The number of jobs that Kombu has deleted.

    Raises:
        OperationalError: The connection failed.
    """
    connection = channel.connection.client
    keys = Keys(get_kombu_names(connection))
    priorities = keys.get_own_priorities(used_priorities)
    lists = keys.kombu_lists([QueueSpec(queue, priorities)])
    evidence = [
        keys.state(queue),
        keys.scheduled(queue),
        keys.stats(queue),
        keys.unique_keys(queue),
        *lists,
    ]
    try:
        # A plain client, because Kombu's adds the key prefix to only some commands.
        if not Redis(connection_pool=channel.pool).exists(*evidence):
            return 0
    except ResponseError:  # An ACL may forbid these keys to an app that does not use the package.
        return 0
    try:
        with closing(open_store(connection)) as store:
            deleted = store.purge(queue, priorities)
            if total := already_deleted + deleted:
                details = {"queue": queue, "changed": total}
                audit.add_entry(store, audit.Actor.for_current_user(), "purge", details)
            return deleted
    except ConnectionLost as error:
        raise OperationalError(str(error)) from error
