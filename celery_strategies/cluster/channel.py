"""Count a backlog and store revokes for an app's own calls to Kombu and Celery.

This uses the connections of the caller's Kombu channel, which are pooled, and are replaced after a fork.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from celery import Celery, current_app
from kombu.exceptions import OperationalError

from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.operations.lookup import count_backlog
from celery_strategies.broker.publish import get_channel_keys, get_plain_client
from celery_strategies.broker.store import Store
from celery_strategies.cluster.control import REVOKE_RETENTION
from celery_strategies.publishing.sender import get_used_priorities

logger = logging.getLogger(__name__)


def count_due_jobs(channel: Any, queue: str) -> int | None:
    """Count a queue's waiting jobs, or return None if Redis refuses that, as an ACL may for another app.

    A job whose ETA is still to come does not count, since a stock worker would have taken it out of the queue.
    """
    used, total = get_used_priorities(current_app, queue, channel.priority_steps), 0
    partition_map = getattr(channel, "partition_map", None)
    try:
        for partition in partition_map.get_partitions(queue) if partition_map else [None]:
            store = _borrow_store(channel, partition)
            total += count_backlog(
                store, queue, store.keys.get_own_priorities(used), None, ""
            ).queued
            scheduled = store.keys.scheduled(queue)
            total += store.connection.execute("ZCOUNT", scheduled, "-inf", 1000 * time.time())
    except ResponseError:
        return None
    return total


def store_revokes(app: Celery, channel: Any, task_ids: Sequence[str]) -> None:
    """Store revokes in every partition, as a worker does when it receives them. A refusal is logged.

    Raises:
        OperationalError: The connection failed.
    """
    try:
        partitions: list[Any] = [None]
        if partition_map := getattr(channel, "partition_map", None):
            former = _borrow_store(channel, None).connection.execute(
                "SMEMBERS", partition_map.registry_key
            )
            partitions = list(dict.fromkeys([*partition_map.names, *map(bytes.decode, former)]))
        for partition in partitions:
            store = _borrow_store(channel, partition)
            served = map(bytes.decode, store.connection.execute("HKEYS", store.keys.queues))
            store.add_revoked(task_ids, *REVOKE_RETENTION, list({*app.amqp.queues, *served}))
    except ResponseError as error:
        message = (
            "Cannot store %d revoked task ids: %s. Workers that start later may run these jobs"
        )
        logger.warning(message, len(task_ids), error)
    except channel.connection_errors as error:
        raise OperationalError(str(error)) from error


def _borrow_store(channel: Any, partition: str | None) -> Store:
    """Return a store that can send single commands and scripts over a channel. It raises the errors of redis-py."""
    prefix = (
        channel.partition_map.get_key_prefix(partition) if partition else channel.global_keyprefix
    )
    connection: Any = SimpleNamespace(execute=get_plain_client(channel, prefix).execute_command)
    return Store(connection, get_channel_keys(channel, prefix or "").names)
