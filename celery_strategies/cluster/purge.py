"""Extend Kombu's ``queue_purge`` to the jobs that workers have moved out of Kombu's lists."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from celery import current_app
from kombu.exceptions import OperationalError

from celery_strategies.broker.connection import ConnectionLost, ResponseError
from celery_strategies.broker.models import QueueSpec
from celery_strategies.broker.operations import audit
from celery_strategies.broker.publish import get_plain_client
from celery_strategies.broker.store import Store
from celery_strategies.cluster.stores import open_partitions
from celery_strategies.publishing.sender import get_used_priorities


def purge_hidden_jobs(channel: Any, queue: str, already_deleted: int) -> int:
    """Delete the jobs of a queue that Kombu does not see, record the purge in the audit log, and return their number.

    These are the scheduled, throttled and classified jobs, and those in additional priority levels. For a queue that
    shows no trace of the package, no script runs, so an app that does not use it needs no further permission.

    Args:
        channel: A channel of Kombu's Redis transport.
        queue: The name of the queue.
        already_deleted: The number of jobs that Kombu has deleted.

    Raises:
        OperationalError: The connection failed.
    """
    used_priorities = get_used_priorities(current_app, queue, channel.priority_steps)
    with closing(open_partitions(channel.connection.client)) as partitions:
        priorities = partitions.own.keys.get_own_priorities(used_priorities)
        stores = partitions.get_mapped(queue)
        if not any(_has_own_keys(channel, each, QueueSpec(queue, priorities)) for each in stores):
            return 0
        try:
            deleted = sum(each.purge(queue, priorities) for each in stores)
            if total := already_deleted + deleted:
                details = {"queue": queue, "changed": total}
                audit.add_entry(
                    partitions.default, audit.Actor.for_current_user(), "purge", details
                )
        except ConnectionLost as error:
            raise OperationalError(str(error)) from error
    return deleted


def _has_own_keys(channel: Any, store: Store, queue: QueueSpec) -> bool:
    """Return whether a queue has keys that Kombu's purge has left. Asks over the channel, which is connected."""
    keys, name = store.keys, queue.name
    own_keys = [keys.state(name), keys.scheduled(name), *keys.usage(name), keys.unique_keys(name)]
    try:
        client = get_plain_client(channel, keys.prefix)
        return bool(client.exists(*own_keys, *keys.kombu_lists([queue])))
    except ResponseError:  # An ACL may forbid these keys to an app that does not use the package.
        return False
