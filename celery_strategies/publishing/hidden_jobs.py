"""Extend an app's own calls to Kombu and Celery to the jobs that workers have moved out of Kombu's lists.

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
from celery_strategies.broker.models import QueueSpec
from celery_strategies.broker.operations import audit
from celery_strategies.broker.operations.queries import count_due, has_own_keys
from celery_strategies.broker.operations.store import OperatorStore
from celery_strategies.broker.publish import get_channel_keys, get_plain_client
from celery_strategies.publishing.sender import get_used_priorities
from celery_strategies.settings import read_settings

logger = logging.getLogger(__name__)


def count_due_jobs(channel: Any, queue: str) -> int | None:
    """Count a queue's waiting jobs, or return None if Redis refuses that, as an ACL may for another app.

    A job whose ETA is still to come does not count, since a stock worker would have taken it out of the queue.
    """
    (stores, priorities), now = _locate(channel, queue), time.time()
    try:
        return sum(
            each.count_backlog(queue, priorities).queued + count_due(each, queue, now)
            for each in stores
        )
    except ResponseError:
        return None


def purge_hidden_jobs(channel: Any, queue: str, already_deleted: int) -> int:
    """Delete the jobs of a queue that Kombu does not see, and return their number.

    The audit log also counts those that Kombu has *already_deleted*. For a queue that shows no trace of the package,
    no script runs, so an app that does not use it needs no further permission.

    Raises:
        OperationalError: The connection failed.
    """
    stores, priorities = _locate(channel, queue)
    try:
        if not any(has_own_keys(each, QueueSpec(queue, priorities)) for each in stores):
            return 0
        deleted = sum(each.purge(queue, priorities) for each in stores)
        if total := already_deleted + deleted:
            actor, details = audit.Actor.for_current_user(), {"queue": queue, "changed": total}
            audit.add_entry(
                _borrow_store(channel, channel.global_keyprefix), actor, "purge", details
            )
    except channel.connection_errors as error:
        raise OperationalError(str(error)) from error
    return deleted


def store_revokes(app: Celery, channel: Any, task_ids: Sequence[str]) -> None:
    """Store revokes in every partition, as a worker does when it receives them. A refusal is logged.

    Raises:
        OperationalError: The connection failed.
    """
    try:
        for store in _borrow_stores(channel):
            store.revoke(task_ids, get_known_queues(app))
    except ResponseError as error:
        logger.warning("Cannot store a revoke: %s. Only running workers know of it", error)
    except channel.connection_errors as error:
        raise OperationalError(str(error)) from error


def get_known_queues(app: Celery) -> list[QueueSpec]:
    """Return the queues that an app configures, routes to by name, or has published to."""
    routes = app.conf.task_routes.values() if isinstance(app.conf.task_routes, dict) else ()
    routed = (route.get("queue") if isinstance(route, dict) else route for route in routes)
    names = dict.fromkeys([*app.amqp.queues, *(name for name in routed if isinstance(name, str))])
    settings = read_settings(app.conf)[0]
    steps = (app.conf.broker_transport_options or {}).get("priority_steps")
    return [
        QueueSpec(name, settings.get_priority_steps(app.amqp.queues.get(name, name), steps))
        for name in names
    ]


def _locate(channel: Any, queue: str) -> tuple[list[OperatorStore], tuple[int, ...]]:
    """Return the stores of a queue's partitions, and the priorities whose lists belong to it."""
    stores = _borrow_stores(channel, queue)
    used = get_used_priorities(current_app, queue, channel.priority_steps)
    return stores, stores[0].keys.get_own_priorities(used)


def _borrow_stores(channel: Any, queue: str | None = None) -> list[OperatorStore]:
    """Return the stores of a queue's partitions, or of all. Only a cluster's channel has several."""
    if hasattr(channel, "get_key_prefixes"):
        return [_borrow_store(channel, each) for each in channel.get_key_prefixes(queue)]
    return [_borrow_store(channel, channel.global_keyprefix)]


def _borrow_store(channel: Any, prefix: str) -> OperatorStore:
    """Return a store that can send single commands and scripts over a channel. It raises the errors of redis-py."""
    connection: Any = SimpleNamespace(execute=get_plain_client(channel, prefix).execute_command)
    return OperatorStore(connection, get_channel_keys(channel, prefix or "").names)
