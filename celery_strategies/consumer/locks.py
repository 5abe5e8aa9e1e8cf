"""A worker's part in the election of single active consumers. The bootstep and the Kombu mixin both use it.

Only a *candidate* can take the lock of a queue. Any other worker has consumer priority 0, and none stands by for it.
``fetch.lua`` checks and acquires a lock atomically with the job, and the sidecar's heartbeat renews it.
"""

from __future__ import annotations

import logging

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import LockState
from celery_strategies.consumer.context import WorkerContext

logger = logging.getLogger(__name__)


class ConsumerLocks:
    """Enter one worker as a candidate for its locks, track them, and withdraw the worker."""

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self.state = LockState()

    def enter(self) -> None:
        """Make the worker a candidate. The heartbeat that declares its queues announces that, with its priority."""
        self._context.sidecar.on_lock_state = self.update
        self._context.table.worker.is_candidate = True

    def update(self, state: LockState) -> None:
        """Store the state that a heartbeat has returned, and log how it differs from the previous state.

        Does nothing once the worker is stopping.
        """
        if self._context.table.worker.stopping:
            return  # A stopping worker is no longer a standby, but it is not taking over either.
        previous = self.state
        self.state = state
        for queue, _ in sorted(previous.held.items() - state.held.items()):
            logger.info("Lost the single active consumer lock of queue %s", queue)
        for queue in sorted({*state.standby} - {*previous.standby}):
            logger.info(
                "Standing by on queue %s: another worker has a higher consumer priority", queue
            )
        for queue in sorted({*previous.standby} - {*state.standby}):
            logger.info("No longer standing by on queue %s", queue)
        for queue, token in sorted(state.held.items() - previous.held.items()):
            logger.info(
                "Acquired the single active consumer lock of queue %s (fencing token %s)",
                queue,
                token,
            )

    def withdraw(self) -> None:
        """End the candidacy, and release all locks. Another worker takes over a queue once its job has ended."""
        context = self._context
        context.sidecar.on_lock_state = None
        context.table.worker.is_candidate = False
        self.state = LockState()
        # Not only the known locks: a slot may have acquired one since the last heartbeat.
        queues = [queue.name for queue, options in context.queues.items() if options.single_active]
        if not queues:
            return
        try:
            for queue in context.store.release_locks(context.worker_id, queues):
                logger.info("Released the single active consumer lock of queue %s", queue)
        except REDIS_ERRORS as error:
            logger.warning(
                "Cannot release the single active consumer locks: %s. They will expire", error
            )
