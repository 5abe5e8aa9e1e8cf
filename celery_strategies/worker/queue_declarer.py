"""The main process's task consumer. Kombu's private names here are pinned by ``tests/worker/test_upstream.py``."""

from __future__ import annotations

from typing import Any

from kombu import Consumer, Queue

from celery_strategies.broker.connection import ResponseError
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.queues import resolve_queues

#: Seconds for which a broadcast message waits for a free slot of this worker.
BROADCAST_TTL = 3600


class QueueDeclarer(Consumer):
    """A Kombu consumer that declares the task queues and leaves consuming them to the slots.

    Broadcast queues are Pub/Sub channels, not lists. This consumer does read those, and copies each message to a list
    that only this worker's slots consume.
    """

    channel: Any
    #: Kombu's consumer tags and queues, by queue name.
    _active_tags: dict[str, str]
    _queues: dict[str, Queue]

    def __init__(self, context: WorkerContext, *args: Any, **kwargs: Any) -> None:
        self.context = context
        super().__init__(*args, **kwargs)

    def declare(self) -> None:
        """Declare the queues. A key of the wrong type must not stop the worker; the slots log it."""
        for queue in self.queues:
            try:
                queue.declare()
            except ResponseError as error:
                if "WRONGTYPE" not in str(error):
                    raise

    def consume(self, no_ack: bool | None = None) -> None:
        """Make the slots consume the current queues, and subscribe to the broadcast queues."""
        context = self.context
        context.set_queues(
            resolve_queues(self.queues, context.settings, self.channel.priority_steps)
        )
        for queue in self.queues:
            if queue.exchange.type == "fanout" and queue.name not in self._active_tags:
                self._basic_consume(queue, no_ack=True)

    def _receive_callback(self, message: Any) -> None:
        """Copy a broadcast message to this worker's list for its queue."""
        queue_by_tag = {tag: name for name, tag in self._active_tags.items()}
        queue = queue_by_tag[message.delivery_info["consumer_tag"]]
        self.context.store.enqueue_broadcast(queue, message.serializable(), BROADCAST_TTL)

    def consuming_from(self, queue: Queue | str) -> bool:
        """Return whether the slots consume a queue."""
        return (queue if isinstance(queue, str) else queue.name) in self._queues

    def cancel_by_queue(self, queue: Queue | str) -> None:
        """Make the slots stop consuming a queue."""
        self._queues.pop(queue if isinstance(queue, str) else queue.name, None)
        self.consume()

    def cancel(self) -> None:
        """Do nothing. Celery also calls this when its own connection is lost, and the slots must continue then."""

    close = cancel
