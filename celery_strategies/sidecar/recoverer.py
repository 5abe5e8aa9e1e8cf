"""Recover the jobs and the limit capacity that dead workers held."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import suppress

from celery_strategies.broker.connect import restore_stock_messages
from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.sidecar.context import SidecarContext

logger = logging.getLogger(__name__)

#: Seconds between two runs of Kombu's recovery for stock workers.
STOCK_RESTORE_INTERVAL = 60
#: Seconds between two attempts to unregister a dead main process.
RETRY_DELAY = 0.2


class Recoverer:
    """Requeue the jobs of stale workers, of dead stock workers, and of the sidecar's own worker if it dies."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._next_stock_restore = time.monotonic() + STOCK_RESTORE_INTERVAL

    def run(self, stale_workers: Mapping[str, str], now: float) -> None:
        """Unregister stale workers, given as names by id, and run the periodic repairs that are due."""
        for worker_id, name in stale_workers.items():
            self._recover(worker_id, name)
        self._context.store.reconcile_running()
        if now >= self._next_stock_restore:
            self._next_stock_restore = now + STOCK_RESTORE_INTERVAL
            try:
                restore_stock_messages(self._context.config.broker, self._context.socket_timeout)
            except Exception as error:  # One malformed record makes Kombu raise any exception.
                logger.warning("Cannot restore the jobs of dead stock workers: %r", error)

    def recover_own_worker(self) -> None:
        """Requeue the jobs of this sidecar's dead main process, whose children the kernel has killed."""
        context, config = self._context, self._context.config
        deadline = (
            time.monotonic() + config.info.stale_after
        )  # From then on, other workers recover the jobs.
        while time.monotonic() < deadline:
            with suppress(*REDIS_ERRORS):
                context.store.unregister(
                    config.worker_id,
                    max_deliveries=None if context.table.worker.stopping else config.max_deliveries,
                    progress=context.table.get_all_progress(config.worker_id),
                )
                return
            time.sleep(RETRY_DELAY)

    def _recover(self, worker_id: str, name: str) -> None:
        """Unregister a stale worker and log the result, unless the worker has sent another heartbeat."""
        jobs = self._context.store.unregister(
            worker_id,
            only_if_stale=True,
            max_deliveries=self._context.config.max_deliveries,
        )
        if jobs is not None:
            logger.warning(
                "Worker %s has died. Jobs requeued: %s; new dead letters: %s", name, *jobs
            )
