"""Report usage without a worker."""

from __future__ import annotations

from collections.abc import Generator

from celery_strategies.broker.store import Store
from celery_strategies.stats.models import UsageByTenant
from celery_strategies.stats.store import send_report


def run_to_end(steps: Generator[None, None, bool]) -> bool:
    """Return the result of ``send_report``."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return bool(end.value)


def report_usage(
    store: Store, worker_id: str, number: int, queue: str, report: UsageByTenant
) -> None:
    """Send a report that no other worker's gets in the way of."""
    assert run_to_end(send_report(store, worker_id, number, queue, report))
