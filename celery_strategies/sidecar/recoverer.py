"""Recover the jobs and the limit capacity that dead workers held."""

from __future__ import annotations

import logging
import math
import os
import signal
import time
from collections.abc import Iterator
from contextlib import suppress

from celery_strategies.broker.connection import REDIS_ERRORS, ConnectionLost
from celery_strategies.broker.models import RecoveredJobs
from celery_strategies.sidecar.context import SidecarContext

logger = logging.getLogger(__name__)

#: A worker's reservations are refreshed once in this many heartbeat intervals.
HEARTBEATS_PER_REFRESH = 8
#: One worker in the fleet checks the running jobs of all limits once in this many heartbeat intervals.
HEARTBEATS_PER_PRUNE = 20
#: Seconds between two runs of Kombu's recovery for stock workers.
STOCK_RESTORE_INTERVAL = 60
#: Seconds between two attempts to unregister a dead main process.
RETRY_DELAY = 0.2


class Recoverer:
    """Requeue the jobs of stale workers, of dead stock workers, and of the sidecar's own worker if it dies."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._last_run = -math.inf
        self._last_prune = time.monotonic()
        self._next_stock_restore = time.monotonic() + STOCK_RESTORE_INTERVAL

    def is_due(self, now: float, heartbeat_interval: float) -> bool:
        """Return whether the repairs must run now."""
        return now >= self._last_run + HEARTBEATS_PER_REFRESH * heartbeat_interval

    def run_periodic_repairs(self, now: float, heartbeat_interval: float) -> Iterator[None]:
        """Refresh this worker's reservations, and repair the running jobs of limits. Yields between batches.

        Also restores the jobs of dead stock workers, if that is due.
        """
        context = self._context
        for _ in context.store.refresh_reservations_in_batches(context.worker_id):
            yield
        self._last_run = now
        prune_interval = HEARTBEATS_PER_PRUNE * heartbeat_interval
        if now >= self._last_prune + prune_interval:
            self._last_prune = now
            for _ in context.store.prune_running_in_batches(round(1000 * prune_interval)):
                yield
        if now >= self._next_stock_restore:
            self._next_stock_restore = now + STOCK_RESTORE_INTERVAL
            try:
                if context.store.has_stock_reservations():
                    context.broker.restore_stock_messages(context.socket_timeout)
            except ConnectionLost:
                raise
            except Exception as error:  # One malformed record makes Kombu raise any exception.
                logger.warning("Cannot restore the jobs of dead stock workers: %r", error)

    def recover_own_worker(self) -> None:
        """Kill the children of this sidecar's dead main process, and requeue their jobs.

        Unregisters the worker, retrying for up to ``lease``. Unless it was stopping, this counts as a crash.
        """
        context = self._context
        # Only Linux kills them by itself, and not if a task has changed its process's user.
        for slot in context.table.slots:
            if slot.pid:
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(slot.pid, signal.SIGKILL)
        # From then on, other workers recover the jobs.
        deadline = time.monotonic() + context.info.lease
        while time.monotonic() < deadline:
            with suppress(*REDIS_ERRORS):
                context.store.unregister(
                    context.worker_id,
                    max_deliveries=None
                    if context.table.worker.stopping
                    else context.max_deliveries,
                    stages=context.table.get_all_stages(context.worker_id),
                )
                return
            time.sleep(RETRY_DELAY)

    def recover_stale_worker(self, worker_id: str, name: str) -> Iterator[None]:
        """Unregister a worker, unless it has sent another heartbeat, and log the result. Yields between batches."""
        context = self._context
        batches = []
        for batch in context.store.unregister_in_batches(
            worker_id, only_if_stale=True, max_deliveries=context.max_deliveries
        ):
            batches.append(batch)
            yield
        if batches and (detached := context.store.get_reservations(worker_id)):
            logger.warning(
                "Worker %s has lost its lease. Jobs requeued: %s; new failed jobs: %s; started jobs that fail "
                "unless it returns within its strategies_lost_job_grace: %s",
                name,
                *RecoveredJobs.add_up(batches),
                len(detached),
            )
        elif batches:
            logger.warning(
                "Worker %s has died. Jobs requeued: %s; new failed jobs: %s",
                name,
                *RecoveredJobs.add_up(batches),
            )
