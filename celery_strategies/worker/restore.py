"""Restore a worker's bindings and topic subscriptions after Redis has lost its data.

Without them, jobs that are routed by an exchange are discarded. Celery's consumer writes them
whenever it connects. But that consumer may read from no connection, as in a green pool, and then never reconnects.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from celery.utils.log import get_logger
from celery.worker.consumer import Consumer
from kombu import Queue

from celery_strategies.broker.connect import REPLY_TIMEOUT, get_routing_broker
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.consumer.features import get_features
from celery_strategies.worker.queue_declarer import declare_queue

logger = get_logger(__name__)

#: In seconds.
RETRY_DELAY = 2


class StateRestorer:
    """Write a worker's state again when the worker has a new lease, which means that Redis had forgotten it.

    Args:
        consumer: Celery's consumer.
    """

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        #: The lease under which the state was last written. None if it must be written in any case.
        self._lease_id: int | None = None
        #: None unless the last attempt has failed.
        self._failed_at: float | None = None

    def on_consumer_connect(self) -> None:
        """Note that Celery's consumer has connected, and is about to write the state itself."""
        self._lease_id = self._consumer.pool.table.worker.lease_id

    def invalidate(self) -> None:
        """Write the state again even under the same lease. On a cluster, the lease may be on another shard."""
        self._lease_id = None

    def run_if_needed(self) -> None:
        """Restore the state if Redis may have lost it. After a failure, a later call tries again."""
        worker = self._consumer.pool.table.worker
        task_consumer = self._consumer.task_consumer
        if worker.lease_id == self._lease_id or task_consumer is None:
            return
        # Each attempt on a frozen server would block the main process, so wait until the sidecar has reached Redis.
        if self._failed_at is not None and worker.heartbeat_at < self._failed_at + RETRY_DELAY:
            return
        # Set first, so that an invalidation during the calls is not overwritten.
        self._lease_id = worker.lease_id
        try:
            self._declare(task_consumer.queues)
        except Exception as error:  # A credential provider may raise anything.
            if self._failed_at is None:
                logger.warning("Cannot restore the bindings and subscriptions: %s. Retrying", error)
            self._lease_id = None
            self._failed_at = time.monotonic()
        else:
            self._failed_at = None

    def _declare(self, queues: Iterable[Queue]) -> None:
        """Bind the queues to their exchanges, and save the subscriptions."""
        # A new connection, because Kombu skips the bindings that a connection has declared before.
        broker = get_routing_broker(self._consumer.pool.context.broker)
        with broker.open_channel(REPLY_TIMEOUT) as channel:
            for queue in queues:
                if not is_broadcast(queue):
                    declare_queue(queue.bind(channel))
            for feature in get_features():
                feature.restore_state(self._consumer.app, channel)
