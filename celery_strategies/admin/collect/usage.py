"""Read a queue's usage over time."""

from __future__ import annotations

from collections import defaultdict

from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.contrib.stats.buckets import Resolution
from celery_strategies.contrib.stats.models import UsageByTenant
from celery_strategies.contrib.stats.store import get_usage


def read_usage_history(store: PartitionStore, queue: str, period: float) -> list[UsageByTenant]:
    """Do the work of ``Client.get_usage_history``."""
    length = Resolution.select(period).interval
    now = store.get_time()
    parts = defaultdict[float, list[UsageByTenant]](list)
    for own in store.partitions.get_mapped(queue):
        _, intervals = get_usage(own, queue, now, period)
        for interval in intervals:
            parts[interval.start // length].append(interval)
    return [UsageByTenant.add_up_queues(parts[number]) for number in sorted(parts)]
