"""Publish a task's retry again where Kombu gives up before its retry policy is exhausted.

Kombu gives up at the second connection error of one publish. It also raises AttributeError if it has reconnected while
declaring the queue, because it then publishes on the old channel. Celery would reject the job in both cases.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial, wraps

from celery import Celery
from celery.utils.log import get_logger
from kombu.exceptions import OperationalError

from celery_strategies.pools.coroutines import defer_retry
from celery_strategies.pools.running import running_slots

logger = get_logger(__name__)

#: Seconds to wait before each further attempt.
BACKOFF = (0, 1, 3)


def wrap_retry_publishing(app: Celery) -> None:
    """Make ``app.send_task`` tell the slot about a retry, and repeat a failed publish with a new producer."""
    send_task: Callable[..., object] = app.send_task

    def send_task_persistently(name: str, *args: object, **options: object) -> object:
        may_repeat = options.get("retries") and options.get("retry", app.conf.task_publish_retry)
        for delay in BACKOFF if may_repeat else ():
            try:
                return send_task(name, *args, **options)
            except (OperationalError, AttributeError) as error:
                logger.warning("Cannot publish the retry of task %s: %r. Trying again", name, error)
                time.sleep(delay)
        return send_task(name, *args, **options)

    @wraps(send_task)
    def send_task_and_record_retry(name: str, *args: object, **options: object) -> object:
        # Before the publish, after which another slot may run the retry under the same id.
        slot = running_slots.get(str(options.get("task_id"))) if options.get("retries") else None
        publish = partial(send_task_persistently, name, *args, **options)
        if slot is None:
            return publish()
        if defer_retry(partial(slot.publish_retry, publish)):
            return None  # Task.retry() ignores the result.
        return slot.publish_retry(publish)

    vars(app)["send_task"] = send_task_and_record_retry
