"""Write messages over a producer's own connections: many in one round trip, or one under a unique key.

Every producer imports this module, so it imports redis-py only when it is used.

Kombu's channel has one key prefix. A cluster's channel has several, each on its own shard. It then provides
``choose_key_prefix`` and ``get_plain_client``.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Literal, NamedTuple, TypeAlias

from kombu.exceptions import OperationalError

from celery_strategies.broker.keys import Keys, KombuNames
from celery_strategies.broker.models import UniqueClaim, UniqueMode
from celery_strategies.broker.scripts import load_script

#: Messages per LPUSH. Redis is single-threaded, so a larger command would delay other clients.
BATCH_SIZE = 500
#: Messages per pipeline on a cluster, where every pipeline is a transaction, which delays other clients too.
TRANSACTION_SIZE = 1000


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
    #: The token of a job whose result is stored, and which therefore no longer holds the key, although it is not acked.
    finished_token: str | None = None

    def get_arguments(self) -> tuple[str, str]:
        """Return the arguments of the script."""
        fields = {name: value for name, value in self._asdict().items() if value is not None}
        return json.dumps({**fields, "message": None, "priority": str(self.priority)}), self.message


class PublishResult(NamedTuple):
    """The new job, or the existing job if the call is a duplicate."""

    id: str
    #: The token of an earlier job that is running, if a result for its id would show that it has ended. Else empty.
    running_token: str


#: Serialized messages and unique calls, oldest first, by queue and by the list's name without the key prefix.
Batch: TypeAlias = defaultdict[tuple[str, str], list[str | UniqueCall]]


def push_messages(channel: Any, batch: Batch) -> dict[tuple[str, str], PublishResult]:
    """Append messages to their lists in a single pipeline, or on a cluster in some for each key prefix.

    Args:
        channel: A channel of Kombu's Redis transport.
        batch: The messages.

    Returns:
        The result of each unique call, by the call's token and queue.

    Raises:
        OperationalError: The connection failed. Some messages may have been written.
    """
    # By key prefix, and by the number of the pipeline.
    parts = defaultdict[tuple[str, int], Batch](lambda: defaultdict(list))
    counts = Counter[str]()
    is_cluster = hasattr(channel, "choose_key_prefix")
    for (queue, name), messages in batch.items():
        for message in messages:
            key = message.key if isinstance(message, UniqueCall) else None
            prefix = _choose_prefix(channel, queue, key)
            number = counts[prefix] // TRANSACTION_SIZE if is_cluster else 0
            parts[prefix, number][queue, name].append(message)
            counts[prefix] += 1
    results = {}
    try:
        for (prefix, _), part in parts.items():
            results.update(_push_part(channel, prefix, part))
    except channel.connection_errors as error:
        raise OperationalError(str(error)) from error
    return results


def _push_part(channel: Any, prefix: str, batch: Batch) -> dict[tuple[str, str], PublishResult]:
    """Do the work of :func:`push_messages` for one key prefix."""
    keys, tokens = get_channel_keys(channel, prefix), dict[int, tuple[str, str]]()
    with get_plain_client(channel, prefix).pipeline(transaction=False) as pipeline:
        for (_, name), messages in batch.items():
            for is_plain, group in groupby(messages, lambda message: isinstance(message, str)):
                run: list[Any] = list(group)
                if is_plain:
                    for start in range(0, len(run), BATCH_SIZE):
                        pipeline.lpush(keys.prefix + name, *run[start : start + BATCH_SIZE])
                else:
                    for call in run:
                        script = load_script("publish_unique", keys.names)
                        if not tokens:  # Loading it after a refusal would break the order.
                            pipeline.script_load(script.source)
                        tokens[len(pipeline)] = call.token, call.queue
                        pipeline.evalsha(
                            script.sha1, 1, keys.nothing, keys.prefix, *call.get_arguments()
                        )
        replies = pipeline.execute()
    return {token: _parse_result(replies[index]) for index, token in tokens.items()}


def push_unique(channel: Any, call: UniqueCall) -> PublishResult:
    """Publish one unique call in one round trip. Raises the errors of redis-py, on which Kombu tries again."""
    prefix = _choose_prefix(channel, call.queue, call.key)
    return _parse_result(_run_script(channel, prefix, "publish_unique", *call.get_arguments()))


def release_unique(channel: Any, claim: UniqueClaim) -> None:
    """Free the key of a message that a stock worker has received over this channel."""
    _run_script(channel, channel.global_keyprefix or "", "release_unique", claim.encode())


def get_plain_client(channel: Any, prefix: str | None = None) -> Any:
    """Return a client on a channel's connections. Kombu's own adds the key prefix to only some commands.

    Args:
        channel: A channel of Kombu's Redis transport.
        prefix: On a cluster, the key prefix whose shard to reach. By default, the channel's own.
    """
    from redis import Redis

    if hasattr(channel, "get_plain_client"):
        return channel.get_plain_client(prefix or channel.global_keyprefix)
    client = vars(channel).get("strategies_client")
    if client is None or client.connection_pool is not channel.pool:
        client = vars(channel)["strategies_client"] = Redis(connection_pool=channel.pool)
    return client


def _choose_prefix(channel: Any, queue: str, unique_key: str | None) -> str:
    """Return the key prefix for a new job."""
    if hasattr(channel, "choose_key_prefix"):
        return channel.choose_key_prefix(queue, unique_key)
    return channel.global_keyprefix or ""


def _parse_result(reply: Sequence[Any]) -> PublishResult:
    """Parse the reply of ``publish_unique.lua``."""
    return PublishResult(reply[0].decode(), reply[1].decode())


def _run_script(channel: Any, prefix: str, name: str, *arguments: str) -> Any:
    """Run ``<name>.lua`` over one of a channel's connections."""
    from redis.exceptions import NoScriptError

    keys, client = get_channel_keys(channel, prefix), get_plain_client(channel, prefix)
    script = load_script(name, keys.names)
    try:
        return client.evalsha(script.sha1, 1, keys.nothing, keys.prefix, *arguments)
    except NoScriptError:
        return client.eval(script.source, 1, keys.nothing, keys.prefix, *arguments)


def get_channel_keys(channel: Any, prefix: str) -> Keys:
    """Return the names of a channel's keys under a key prefix."""
    names = KombuNames(*(getattr(channel, name) or "" for name in KombuNames._fields))
    return Keys(names._replace(global_keyprefix=prefix))
