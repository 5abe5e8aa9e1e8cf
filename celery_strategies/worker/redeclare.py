"""Restore a worker's bindings and event subscriptions after Redis has lost its data.

Without them, jobs that are routed by an exchange are discarded. A stock worker declares them when its consumer
reconnects. Here that consumer may read from no connection, as in a green pool, and then does not notice a restart.
"""

from __future__ import annotations

import time
from collections.abc import Iterable

from celery.utils.log import get_logger
from celery.worker.consumer import Consumer
from kombu import Queue
from kombu.exceptions import OperationalError

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.consumer.queues import is_broadcast
from celery_strategies.events.bus import DeclareSubscriptions
from celery_strategies.worker.queue_declarer import declare_queue

logger = get_logger(__name__)

#: In seconds.
RETRY_DELAY = 3


class Redeclarer:
    """Repeat a worker's declarations whenever it has a new lease, which means that Redis had forgotten the worker."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._declared_lease_id = 0
        self._next_attempt = 0.0

    def on_connect(self) -> None:
        """Note that Celery's consumer has connected, and is about to declare everything itself."""
        self._declared_lease_id = self._consumer.pool.table.worker.lease_id

    def run_if_needed(self) -> None:
        """Declare everything if the lease has changed. A failure is logged, and a later call tries again."""
        lease_id = self._consumer.pool.table.worker.lease_id
        if lease_id == self._declared_lease_id or time.monotonic() < self._next_attempt:
            return
        # Celery's consumer is reconnecting.
        if (task_consumer := self._consumer.task_consumer) is None:
            return
        errors: tuple[type[Exception], ...] = (
            *REDIS_ERRORS,
            *self._consumer.connection_errors,
            OperationalError,
        )
        try:
            self._declare(task_consumer.queues)
        except errors as error:
            logger.warning("Cannot declare the queues and subscriptions again: %s. Retrying", error)
            self._next_attempt = time.monotonic() + RETRY_DELAY
        else:
            self._declared_lease_id = lease_id

    def _declare(self, queues: Iterable[Queue]) -> None:
        """Bind the queues to their exchanges, and save the subscriptions."""
        consumer = self._consumer
        # A new connection, because Kombu skips the bindings that a connection has declared before.
        with consumer.app.connection_for_read() as connection:
            consumer.pool.context.broker.start_at_selected_server(connection)
            channel = connection.channel()
            for queue in queues:
                if not is_broadcast(queue):
                    declare_queue(queue.bind(channel))
        for step in consumer.steps:
            if isinstance(step, DeclareSubscriptions):
                step.start(consumer)
