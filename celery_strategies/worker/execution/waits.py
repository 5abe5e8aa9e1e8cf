"""Say that a slot keeps its job until Redis can take what the job has to write."""

from __future__ import annotations

import time

from celery.utils.log import get_logger

from celery_strategies.broker.refusals import FULL
from celery_strategies.consumer.ipc.shared import ERROR_LOG_INTERVAL
from celery_strategies.consumer.slot import Slot

logger = get_logger(__name__)

FULL_REMEDY = (
    ". To make room, run `celery strategies jobs cancel` with --tenant or --queue. "
    "`celery strategies doctor` names the largest backlog"
)


def log_wait(slot: Slot, reason: str, *, always: bool) -> None:
    """Log that a slot waits. Unless *always*, at most once in ``ERROR_LOG_INTERVAL`` for each worker."""
    worker = slot.table.worker
    now = time.monotonic()
    if always or now > worker.next_write_log_at:
        worker.next_write_log_at = now + ERROR_LOG_INTERVAL
        logger.error(
            "Cannot store a result or publish a task for %s, because %s. The slot keeps the job and tries again%s",
            slot.state.label.decode(errors="replace") or "a job",
            reason,
            FULL_REMEDY if reason == FULL else "",
        )
