"""Publish many tasks in one round trip without blocking the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from celery.canvas import Signature
from celery.result import AsyncResult

from celery_strategies.broker.publish import push_messages
from celery_strategies.upstream import capture_messages


async def publish(*signatures: Signature) -> list[AsyncResult]:
    """Publish tasks from asynchronous code, in one round trip to Redis.

    Chains, groups and chords are published individually, as usual.

    Args:
        *signatures: The tasks to publish. All must belong to the same app.

    Returns:
        One result per signature, in the same order.

    Raises:
        FairShareError: A tenant or group is invalid and ``strategies_strict`` is enabled.
        kombu.exceptions.OperationalError: The connection failed. Some of the tasks may have been
            published.

    Example:
        ```python
        results = await publish(sync.s("acme"), sync.s("bolt"))
        ```
    """
    return await asyncio.to_thread(publish_batch, signatures)


def publish_batch(signatures: Sequence[Signature]) -> list[AsyncResult]:
    """Publish tasks in one round trip. This is the blocking implementation of ``publish``."""
    if not signatures:
        return []
    with signatures[0].app.producer_pool.acquire(block=True) as producer:
        channel = producer.channel
        with capture_messages(channel) as messages:
            results = [signature.apply_async(producer=producer) for signature in signatures]
        push_messages(channel, messages)
    return results
