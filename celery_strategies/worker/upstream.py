"""The private names of Celery that the main process uses. ``tests/worker/test_upstream.py`` pins each one."""

from __future__ import annotations

from celery.concurrency.prefork import TaskPool
from celery.worker import WorkController


def resolve_auto_concurrency(worker: WorkController) -> None:
    """Turn ``--concurrency=auto`` (Celery 5.7) into the CPU quota, which Celery does only for its own prefork pool."""
    if isinstance(worker.concurrency, str) and hasattr(worker, "_resolve_auto_concurrency"):
        pool_class, worker.pool_cls = worker.pool_cls, TaskPool
        worker._resolve_auto_concurrency()
        worker.pool_cls = pool_class
