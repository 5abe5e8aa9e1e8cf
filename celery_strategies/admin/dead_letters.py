"""List dead letters: messages that no worker could run, or that crashed too many processes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from celery_strategies.admin.messages import summarize_message
from celery_strategies.broker import browse
from celery_strategies.broker.batching import BATCH_SIZE
from celery_strategies.broker.store import Store


@dataclass(frozen=True)
class DeadLetter:
    """A failed job that is kept until it is retried or discarded."""

    #: Unique within the queue. Identifies even a message that has no readable task id.
    entry_id: str
    failed_at_ms: int
    queue: str
    task: str
    task_id: str | None
    reason: str
    #: As Celery logs them.
    arguments: str | None


def iter_dead_letters(
    store: Store, queue: str, batch_size: int = BATCH_SIZE
) -> Iterator[DeadLetter]:
    """Iterate over the dead letters of a queue.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        queue: The queue name.
        batch_size: How many to read from Redis at a time.

    Yields:
        The dead letters, oldest first.
    """
    for entry_id, failed_at_ms, envelope, reason in browse.iter_dead_letters(
        store, queue, batch_size
    ):
        message = summarize_message(envelope)
        yield DeadLetter(
            entry_id, failed_at_ms, queue, message.task, message.task_id, reason, message.arguments
        )
