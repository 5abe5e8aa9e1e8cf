"""Write messages over a producer's own connections: many in one round trip, or one under a unique key.

Every producer imports this module, so it imports redis-py only when it is used.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Any, Literal, NamedTuple

from kombu.exceptions import OperationalError

from celery_strategies.broker.keys import KombuNames
from celery_strategies.broker.models import UniqueMarker, UniqueMode
from celery_strategies.broker.scripts import load_script

#: Messages per LPUSH. Redis is single-threaded, so a larger command would delay other clients.
BATCH_SIZE = 500


class UniqueCall(NamedTuple):
    """A call of a unique or debounced task, for ``publish_unique.lua``. Times are in milliseconds."""

    #: The serialized envelope.
    message: str
    key: str
    token: str
    mode: UniqueMode
    #: Only a ``call`` can be dropped. A ``step`` of a canvas takes a free key, and a ``retry`` keeps its job's.
    kind: Literal["call", "step", "retry"]
    id: str
    task: str
    queue: str
    priority: int
    #: The producer's Unix time.
    now_ms: float
    #: Until the job's ETA, or the wait of a debounced job.
    delay_ms: float = 0
    expires_at: float | None = None
    max_wait_ms: float | None = None
    #: The string that stands for the task id in the message of a debounced job.
    id_placeholder: str | None = None
    #: A job whose result is stored, and which therefore no longer holds the key, although it is not acked yet.
    finished_id: str | None = None

    def get_arguments(self) -> tuple[str, str]:
        """Return the arguments of the script."""
        fields = {name: value for name, value in self._asdict().items() if value is not None}
        return json.dumps({**fields, "message": None, "priority": str(self.priority)}), self.message


class PublishResult(NamedTuple):
    """The new job, or the existing job if the call is a duplicate."""

    id: str
    #: Whether it is an earlier job that a slot holds.
    is_reserved: bool


def push_messages(
    channel: Any, messages_by_list: Mapping[str, Sequence[str | UniqueCall]]
) -> dict[tuple[str, str], PublishResult]:
    """Append messages to their lists in a single pipeline.

    Args:
        channel: A channel of Kombu's Redis transport.
        messages_by_list: Serialized messages and unique calls, oldest first, by list name without the key prefix.

    Returns:
        The result of each unique call, by the call's token and queue.

    Raises:
        OperationalError: The connection failed. Some messages may have been written.
    """
    names, tokens = _get_names(channel), dict[int, tuple[str, str]]()
    with _get_client(channel).pipeline(transaction=False) as pipeline:
        for name, messages in messages_by_list.items():
            for is_plain, group in groupby(messages, lambda message: isinstance(message, str)):
                run: list[Any] = list(group)
                for start in range(0, len(run), BATCH_SIZE) if is_plain else ():
                    pipeline.lpush(names.global_keyprefix + name, *run[start : start + BATCH_SIZE])
                for call in () if is_plain else run:
                    script = load_script("publish_unique", names)
                    if not tokens:  # Loading it after a refusal would break the order.
                        pipeline.script_load(script.source)
                    tokens[len(pipeline)] = call.token, call.queue
                    pipeline.evalsha(script.sha1, 0, names.global_keyprefix, *call.get_arguments())
        try:
            replies = pipeline.execute()
        except channel.connection_errors as error:
            raise OperationalError(str(error)) from error
    return {token: _parse_result(replies[index]) for index, token in tokens.items()}


def push_unique(channel: Any, call: UniqueCall) -> PublishResult:
    """Publish one unique call in one round trip. Raises the errors of redis-py, on which Kombu tries again."""
    return _parse_result(_run_script(channel, "publish_unique", *call.get_arguments()))


def release_unique(channel: Any, marker: UniqueMarker) -> None:
    """Free the key of a message that a stock worker has received over this channel."""
    _run_script(channel, "release_unique", marker.encode())


def _parse_result(reply: Sequence[Any]) -> PublishResult:
    """Parse the reply of ``publish_unique.lua``."""
    return PublishResult(reply[0].decode(), bool(reply[1]))


def _run_script(channel: Any, name: str, *arguments: str) -> Any:
    """Run ``lua/<name>.lua`` over one of a channel's connections."""
    from redis.exceptions import NoScriptError

    names, client = _get_names(channel), _get_client(channel)
    script = load_script(name, names)
    try:
        return client.evalsha(script.sha1, 0, names.global_keyprefix, *arguments)
    except NoScriptError:
        return client.eval(script.source, 0, names.global_keyprefix, *arguments)


def _get_names(channel: Any) -> KombuNames:
    """Return how a channel names its keys."""
    return KombuNames(*(getattr(channel, name) or "" for name in KombuNames._fields))


def _get_client(channel: Any) -> Any:
    """Return a plain client on a channel's pool. Kombu's own adds the key prefix to only some commands."""
    from redis import Redis

    client = vars(channel).get("strategies_client")
    if client is None or client.connection_pool is not channel.pool:
        client = vars(channel)["strategies_client"] = Redis(connection_pool=channel.pool)
    return client
