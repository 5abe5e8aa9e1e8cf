"""Ask Redis for the status of a running job, from the job's own thread."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from celery_strategies.broker.connection import REDIS_ERRORS, ConnectionLost
from celery_strategies.broker.models import DeliveryTag, RunStatus
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.refusals import describe_refusal
from celery_strategies.consumer.slot import RETRY_DELAY, Slot
from celery_strategies.worker.execution.coroutines import event_loop
from celery_strategies.worker.execution.shield import shielded
from celery_strategies.worker.execution.waits import log_wait


@shielded
def read_status(
    stores: StorePool, tag: DeliveryTag, copies_id: str, will_publish: bool
) -> RunStatus:
    """Call ``Store.check_run``."""
    with stores.acquire() as store:
        check = partial(store.check_run, tag, copies_id, will_publish=will_publish)
        was_open = store.connection.is_open()
        try:
            return check()
        except ConnectionLost:
            # A hosted Redis closes a connection that is idle during a long job.
            if was_open:
                return check()
            raise


def wait_for_status(
    read: Callable[[], RunStatus], slot: Slot, on_wait: Callable[[float], None], must_wait: bool
) -> RunStatus | None:
    """Return the result of *read*, or None if Redis gives none.

    With *must_wait*, outlast an outage, as the publish that follows would. *on_wait* gets the seconds of each attempt.
    """
    was_stopping = False
    while True:
        tried_at = time.monotonic()
        try:
            return read()
        except REDIS_ERRORS as error:
            is_lost = isinstance(error, ConnectionLost)
            reason = f"Redis is unreachable ({error})" if is_lost else describe_refusal(error)
            # A wait must neither hold up a cold shutdown, nor block the other jobs of an event loop.
            may_wait = not (
                slot.table.worker.terminating or slot.is_orphan() or event_loop.is_current()
            )
            if not (must_wait and reason and may_wait):
                return None
            slot.on_redis_error(error)
        # A stopping worker names each job, since its process manager may kill it during the wait.
        is_stopping = slot.table.worker.stopping
        log_wait(slot, reason, always=is_stopping and not was_stopping)
        was_stopping = is_stopping
        on_wait(time.monotonic() - tried_at + RETRY_DELAY)
        time.sleep(RETRY_DELAY)
