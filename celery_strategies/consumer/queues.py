"""Translate a worker's settings and Kombu queues into the queues and options that the broker needs."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence

from kombu import Connection, Queue

from celery_strategies.broker.connect import get_kombu_names
from celery_strategies.broker.keys import Keys
from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.broker.queues import build_queue_options, is_broadcast
from celery_strategies.errors import invalid_setting
from celery_strategies.settings import Settings
from celery_strategies.strategies import call_custom_strategy


def resolve_queues(
    queues: Iterable[Queue], settings: Settings, priority_steps: Sequence[int]
) -> dict[QueueSpec, QueueOptions]:
    """Return the options of each queue, ordered by rank. Queues of equal rank keep their order.

    *priority_steps* are the priorities for which the Kombu channel has lists.
    """
    resolved = {}
    for queue in sorted(queues, key=lambda queue: settings.ranks.get(queue.name, math.inf)):
        spec = QueueSpec(queue.name, settings.get_priority_steps(queue, priority_steps))
        resolved[spec] = build_queue_options(queue, settings)
    return resolved


def validate_strategy(queues: Iterable[Queue], settings: Settings) -> None:
    """Call a custom strategy once. Raise ImproperlyConfigured if it cannot order these queues."""
    if callable(settings.strategy):
        names = [queue.name for queue in queues if not is_broadcast(queue)]
        names = settings.sort_by_rank(names)
        call_custom_strategy(settings.strategy, names)


def validate_queue_names(
    queues: Collection[Queue], settings: Settings, connection: Connection
) -> None:
    """Raise ImproperlyConfigured if a custom ``sep`` gives a queue the name of another queue's list.

    So does a queue that is to stop at a failure but keeps no order.
    """
    keys = Keys(get_kombu_names(connection)._replace(global_keyprefix=""))
    names = {queue.name for queue in queues}
    steps = (connection.transport_options or {}).get("priority_steps")
    for queue in queues:
        options = build_queue_options(queue, settings)
        if options.stop_at_failure and not (options.single_active or options.ordered):
            rule = f"queue {queue.name!r} keeps no order: it needs a single active consumer, or strategies_group_mode"
            raise invalid_setting(
                "strategies_stop_at_failure", list(settings.stop_at_failure), rule
            )
        for priority in filter(None, settings.get_priority_steps(queue, steps)):
            if (other := keys.kombu_list(queue.name, priority)) in names:
                rule = f"makes queue {other!r} the list for priority {priority} of queue {queue.name!r}: rename one"
                raise invalid_setting("broker_transport_options['sep']", keys.names.sep, rule)
        if (wake_list := keys.wake_list(queue.name)) in names:
            rule = (
                f"makes queue {wake_list!r} Kombu's wake list for queue {queue.name!r}: rename one"
            )
            raise invalid_setting("broker_transport_options['sep']", keys.names.sep, rule)
