"""Publish many tasks in one round trip, and from asynchronous code without holding up its event loop."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from celery.canvas import Signature
from celery.result import AsyncResult
from kombu.exceptions import OperationalError
from kombu.utils.json import dumps

#: Messages that one command carries: longer ones would keep others waiting.
MOST = 500


async def publish(*signatures: Signature[Any]) -> list[AsyncResult[Any]]:
    """Publish tasks, and return their results in the same order.

    ``await publish(sync.s("acme"))`` does what ``sync.delay("acme")`` does. Many signatures take one round trip.
    Chains, groups and chords are published one by one, as usual. Raises what ``delay`` raises. After
    ``kombu.exceptions.OperationalError`` some may have been published.
    """
    return await asyncio.to_thread(publish_now, signatures)


def publish_now(signatures: Sequence[Signature[Any]]) -> list[AsyncResult[Any]]:
    """Do what :func:`publish` does, for ordinary code."""
    if not signatures:
        return []
    with (
        signatures[0].app.producer_pool.acquire(block=True) as producer,
        collected(producer.channel),
    ):
        return [signature.apply_async(producer=producer) for signature in signatures]


@contextmanager
def collected(channel: Any) -> Iterator[None]:
    """Have a channel of Kombu's keep what it publishes, and send all of it at the end.

    From Kombu 5.7 on, ``producer.batch()`` does that.
    """
    messages: dict[str, list[str]] = defaultdict(list)

    def put(queue: str, message: dict[str, Any], **_: Any) -> None:
        priority = channel._get_message_priority(message, reverse=False)
        messages[channel._q_for_pri(queue, priority)].append(dumps(message))

    channel._put = put
    try:
        yield
    finally:
        del channel._put
    with channel.client.pipeline(transaction=False) as pipeline:
        for queue, found in messages.items():
            for place in range(0, len(found), MOST):
                pipeline.lpush(queue, *found[place : place + MOST])
        try:
            pipeline.execute()
        except channel.connection_errors as error:
            raise OperationalError(str(error)) from error
