"""Free unique keys on a stock worker, where no script sees that a job starts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery import signals

from celery_strategies.broker.publish import run_script
from celery_strategies.contrib.deduplication.models import UniqueClaim
from celery_strategies.upstream import app as upstream
from celery_strategies.upstream import patches

if TYPE_CHECKING:
    from celery.worker.request import Request


def prepare_stock_worker() -> None:
    """Free the key of each job that this worker receives, or discards because it lacks the task."""
    if patches.When.UNIQUE_TASK in patches.applied:
        signals.task_received.connect(_on_task_received)
    # During a deploy, this worker may know no unique task yet.
    signals.task_unknown.connect(_release_message)


def _on_task_received(request: Request, **_: object) -> None:
    _release_message(request.message)


def _release_message(message: Any, **_: object) -> None:
    # Only Kombu's Redis channel has a pool. A slot frees the key itself.
    if hasattr(message.channel, "pool") and (
        claim := UniqueClaim.from_envelope(upstream.get_envelope(message))
    ):
        release_unique(message.channel, claim)


def release_unique(channel: Any, claim: UniqueClaim) -> None:
    """Free the key of a message that a stock worker has received over this channel."""
    run_script(channel, channel.global_keyprefix or "", "release_unique", claim.encode())
