"""The Redis lock bootstep: a worker's single active consumer locks and its standby state.

``fetch.lua`` checks and acquires a lock atomically with the job, and the sidecar's heartbeat renews it. This module
tracks the result, logs each change, reports it in ``inspect stats``, and releases the locks at shutdown.
"""

from __future__ import annotations

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker import WorkController

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import LockState
from celery_strategies.consumer.context import WorkerContext

logger = get_logger(__name__)


class ConsumerLocks:
    """Track and release the locks of one worker."""

    def __init__(self, context: WorkerContext) -> None:
        """Start without locks, and make :meth:`update` the sidecar's ``on_lock_state`` callback."""
        self._context = context
        self.state = LockState()
        context.sidecar.on_lock_state = self.update

    def update(self, state: LockState) -> None:
        """Store the state that a heartbeat has returned, and log how it differs from the previous state.

        Does nothing once the worker is stopping.
        """
        if self._context.table.worker.stopping:
            return  # A stopping worker is no longer a standby, but it is not taking over either.
        previous, self.state = self.state, state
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

    def release(self) -> None:
        """Release all locks. Another worker takes over each queue as soon as the queue's running job has ended."""
        context = self._context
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


class RedisLockStep(bootsteps.StartStopStep):
    """A worker bootstep for :class:`ConsumerLocks`. It stops before the pool waits for running jobs."""

    requires = ("celery.worker.components:Pool",)
    locks: ConsumerLocks | None = None

    def start(self, worker: WorkController) -> None:
        """Start tracking the worker's locks."""
        self.locks = ConsumerLocks(worker.pool.context)

    def stop(self, worker: WorkController) -> None:
        """Release the worker's locks."""
        if self.locks is not None:
            self.locks.release()

    terminate = stop

    def info(self, worker: WorkController) -> dict[str, object]:
        """Return the ``strategies_locks`` section of ``inspect stats``."""
        state = self.locks.state if self.locks else LockState()
        return {"strategies_locks": {"held": dict(state.held), "standby": list(state.standby)}}
