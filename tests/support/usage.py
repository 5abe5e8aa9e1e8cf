"""Send usage to Redis without a worker."""

from __future__ import annotations

from celery_strategies.broker.store import Store
from celery_strategies.contrib.stats.models import UsageByTenant
from celery_strategies.contrib.stats.store import compact_log, send_update


def send_usage(
    store: Store, worker_id: str, number: int, queue: str, update: UsageByTenant
) -> None:
    """Send an update, and compact the log if that is due."""
    is_log_due, _ = send_update(store, worker_id, number, queue, update)
    if is_log_due:
        list(compact_log(store, queue))
