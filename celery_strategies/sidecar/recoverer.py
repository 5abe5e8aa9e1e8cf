"""Recover the jobs and the limit capacity that dead workers held."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import RecoveredJobs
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

    def run_periodic_repairs(self, now: float) -> None:
        """Reconcile the running counts, and restore the jobs of dead stock workers, if that is due."""
        self._context.store.reconcile_running()
        if now >= self._next_stock_restore:
            self._next_stock_restore = now + STOCK_RESTORE_INTERVAL
            try:
                self._context.broker.restore_stock_messages(self._context.socket_timeout)
            except Exception as error:  # One malformed record makes Kombu raise any exception.
                logger.warning("Cannot restore the jobs of dead stock workers: %r", error)

    def recover_own_worker(self) -> None:
        """Kill the children of this sidecar's dead main process, and requeue their jobs.

        Unregisters the worker, retrying for up to ``stale_after``. Unless it was stopping, this counts as a crash.
        """
        context = self._context
        # Only Linux kills them by itself, and not if a task has changed its process's user.
        for slot in context.table.slots:
            if slot.pid:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(slot.pid, signal.SIGKILL)
        # From then on, other workers recover the jobs.
        deadline = time.monotonic() + context.info.stale_after
        while time.monotonic() < deadline:
            with suppress(*REDIS_ERRORS):
                context.store.unregister(
                    context.worker_id,
                    max_deliveries=None
                    if context.table.worker.stopping
                    else context.max_deliveries,
                    progress=context.table.get_all_progress(context.worker_id),
                )
                return
            time.sleep(RETRY_DELAY)

    def recover_stale_worker(self, worker_id: str, name: str) -> Iterator[None]:
        """Unregister a worker, unless it has sent another heartbeat, and log the result. Yields between batches."""
        context, batches = self._context, []
        for batch in context.store.unregister_in_batches(
            worker_id, only_if_stale=True, max_deliveries=context.max_deliveries
        ):
            batches.append(batch)
            yield
        if batches:
            logger.warning(
                "Worker %s has died. Jobs requeued: %s; new dead letters: %s",
                name,
                *RecoveredJobs.add_up(batches),
            )
