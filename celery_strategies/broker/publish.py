"""Write many messages to Kombu's lists in one round trip.

Every producer imports this module, so it must not import redis-py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from kombu.exceptions import OperationalError

#: Messages per LPUSH. Redis is single-threaded, so a larger command would delay other clients.
BATCH_SIZE = 500


def push_messages(channel: Any, messages_by_list: Mapping[str, Sequence[str]]) -> None:
    """Append serialized messages to their lists in a single pipeline.

    Args:
        channel: A channel of Kombu's Redis transport.
        messages_by_list: Messages, oldest first, by list name without the global key prefix.

    Raises:
        OperationalError: The connection failed. Some messages may have been written.
    """
    with channel.client.pipeline(transaction=False) as pipeline:
        for name, messages in messages_by_list.items():
            for start in range(0, len(messages), BATCH_SIZE):
                pipeline.lpush(name, *messages[start : start + BATCH_SIZE])
        try:
            pipeline.execute()
        except channel.connection_errors as error:
            raise OperationalError(str(error)) from error
