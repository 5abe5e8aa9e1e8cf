"""Publish many tasks in one round trip without blocking the event loop."""

from __future__ import annotations

import asyncio
import os
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from functools import cache
from typing import Any

from celery.canvas import Signature
from celery.result import AsyncResult

from celery_strategies.broker.publish import Batch, push_messages
from celery_strategies.publishing.backlog_limit.canvases import admit_all_or_none
from celery_strategies.upstream.app import capture_messages

#: As many as Celery's default ``broker_pool_limit`` lets publish at once.
PUBLISHER_THREADS = 10

#: While a batch is being collected, its messages. A scripted message adds itself.
current_batch: ContextVar[Batch | None] = ContextVar("current_batch", default=None)


async def publish(*signatures: Signature) -> list[AsyncResult]:
    """Publish tasks from asynchronous code, in one round trip to Redis.

    Chains, groups and chords are published individually, as usual.

    Args:
        *signatures: The tasks to publish. All must belong to the same app.

    Returns:
        One result per signature, in the same order. A merged call gets the result of the existing job.

    Raises:
        BacklogFullError: The tasks do not fit into ``strategies_max_backlog``. None of them was published.
        FairShareError: A tenant or group is invalid and ``strategies_strict`` is enabled.
        kombu.exceptions.OperationalError: The connection failed. Some of the tasks may have been
            published.

    Example:
        ```python
        results = await publish(sync.s("acme"), sync.s("bolt"))
        ```
    """
    loop = asyncio.get_running_loop()
    threads = _get_threads(os.getpid())
    return await loop.run_in_executor(threads, copy_context().run, publish_batch, signatures)


@cache
def _get_threads(_pid: int) -> ThreadPoolExecutor:
    """Return the threads that publish for a process. They are few, because each has its own result backend.

    The cache is keyed by the process id, because threads do not survive a fork.
    """
    return ThreadPoolExecutor(PUBLISHER_THREADS, "Publisher")


def publish_batch(signatures: Sequence[Signature]) -> list[AsyncResult]:
    """Publish tasks in one round trip. This is the blocking implementation of ``publish``."""
    if not signatures:
        return []
    app = signatures[0].app
    messages: Batch = defaultdict(list)
    with admit_all_or_none(app, signatures), app.producer_pool.acquire(block=True) as producer:
        channel = producer.channel
        previous = current_batch.set(messages)
        try:
            with capture_messages(channel, messages):
                results = [signature.apply_async(producer=producer) for signature in signatures]
        finally:
            current_batch.reset(previous)
        ids = {
            call.id: call.resolve_job_id(channel, reply)
            for call, reply in push_messages(channel, messages)
        }
    others = {own: job_id for own, job_id in ids.items() if job_id != own}
    return [
        copy_result(result, others[result.id]) if result.id in others else result
        for result in results
    ]


def copy_result(result: AsyncResult[Any], task_id: str) -> AsyncResult[Any]:
    """Return a result of the same kind for another job."""
    copy = type(result)(task_id, backend=result.backend, app=result.app)
    copy.ignored = result.ignored
    return copy
