"""Read how a queue's usage has changed over time."""

from __future__ import annotations

from collections import defaultdict

from celery_strategies.broker.operations import queries
from celery_strategies.broker.usage.ledger import select_resolution
from celery_strategies.broker.usage.models import UsageByTenant
from celery_strategies.broker.usage.storage import get_usage
from celery_strategies.cluster.stores import PartitionStore


def collect_usage_history(store: PartitionStore, queue: str, period: float) -> list[UsageByTenant]:
    """Read a queue's usage in each interval of a recent period. Redis keeps this, so nothing has to have been sampling.

    An interval is a minute for a period of up to 5 minutes, 10 minutes for up to 2 hours, and otherwise an hour. On a
    cluster, the figures are the totals of the partitions to which the queue is mapped.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        queue: The queue name.
        period: In seconds, at most a day.

    Returns:
        The intervals, oldest first, including those without usage. The first does not begin before the queue's first
        job, and the last ends now. The list is empty if the queue has had no job for a week.

    Raises:
        ValueError: The period is not positive, or is longer than a day.
    """
    length_ms, now_ms = 1000 * select_resolution(period).interval, queries.get_time_ms(store)
    parts = defaultdict[int, list[UsageByTenant]](list)
    for each in store.partitions.get_mapped(queue):
        for interval in get_usage(each, queue, now_ms, period).intervals:
            parts[interval.start_ms // length_ms].append(interval)
    return [UsageByTenant.add_up(parts[number]) for number in sorted(parts)]
