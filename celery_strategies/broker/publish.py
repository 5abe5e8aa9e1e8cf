"""Write messages over a producer's own connections: many in one round trip, or one under a unique key.

Every producer imports this module, so it imports redis-py only when it is used.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import groupby
from typing import Any, Literal, NamedTuple, TypeAlias

from kombu.exceptions import OperationalError

from celery_strategies.broker.keys import Keys, KombuNames
from celery_strategies.broker.models import UniqueMarker, UniqueMode
from celery_strategies.broker.scripts import load_script
from celery_strategies.cluster.partitions import PartitionMap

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


#: Serialized messages and unique calls, oldest first, by queue and by the list's name without the key prefix.
Batch: TypeAlias = defaultdict[tuple[str, str], list[str | UniqueCall]]


def push_messages(channel: Any, batch: Batch) -> dict[tuple[str, str], PublishResult]:
    """Append messages to their lists in a single pipeline, or on a cluster in some for each partition.

    Args:
        channel: A channel of Kombu's Redis transport.
        batch: The messages.

    Returns:
        The result of each unique call, by the call's token and queue.

    Raises:
        OperationalError: The connection failed. Some messages may have been written.
    """
    # By partition, and by the number of the pipeline.
    parts = defaultdict[tuple[str | None, int], Batch](lambda: defaultdict(list))
    counts = Counter[str | None]()
    for (queue, name), messages in batch.items():
        for message in messages:
            key = message.key if isinstance(message, UniqueCall) else None
            partition = _choose_partition(channel, queue, key)
            number = counts[partition] // TRANSACTION_SIZE if partition else 0
            parts[partition, number][queue, name].append(message)
            counts[partition] += 1
    results = {}
    try:
        for (partition, _), part in parts.items():
            results.update(_push_to_partition(channel, partition, part))
    except channel.connection_errors as error:
        raise OperationalError(str(error)) from error
    return results


def _push_to_partition(
    channel: Any, partition: str | None, batch: Batch
) -> dict[tuple[str, str], PublishResult]:
    """Do the work of :func:`push_messages` for one partition, or for a single server."""
    keys, tokens = _get_keys(channel, partition), dict[int, tuple[str, str]]()
    with get_plain_client(channel, partition).pipeline(transaction=False) as pipeline:
        for (_, name), messages in batch.items():
            for is_plain, group in groupby(messages, lambda message: isinstance(message, str)):
                run: list[Any] = list(group)
                for start in range(0, len(run), BATCH_SIZE) if is_plain else ():
                    pipeline.lpush(keys.prefix + name, *run[start : start + BATCH_SIZE])
                for call in () if is_plain else run:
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
    partition = _choose_partition(channel, call.queue, call.key)
    return _parse_result(_run_script(channel, partition, "publish_unique", *call.get_arguments()))


def release_unique(channel: Any, marker: UniqueMarker) -> None:
    """Free the key of a message that a stock worker has received over this channel."""
    _run_script(channel, None, "release_unique", marker.encode())


def get_channel_partition_map(channel: Any) -> PartitionMap | None:
    """Return the partitions of a cluster's channel, or None for any other channel."""
    return getattr(channel, "partition_map", None)


def get_plain_client(channel: Any, partition: str | None = None) -> Any:
    """Return a client on a channel's connections. Kombu's own adds the key prefix to only some commands.

    Args:
        channel: A channel of Kombu's Redis transport.
        partition: On a cluster, the partition to reach. By default, the channel's own.
    """
    from redis import Redis

    if get_channel_partition_map(channel):
        return channel.get_plain_client(partition or channel.partition)
    client = vars(channel).get("strategies_client")
    if client is None or client.connection_pool is not channel.pool:
        client = vars(channel)["strategies_client"] = Redis(connection_pool=channel.pool)
    return client


def _choose_partition(channel: Any, queue: str, unique_key: str | None) -> str | None:
    """Return the partition for a new job, or None on a single server."""
    partition_map = get_channel_partition_map(channel)
    return partition_map.choose(queue, unique_key) if partition_map else None


def _parse_result(reply: Sequence[Any]) -> PublishResult:
    """Parse the reply of ``publish_unique.lua``."""
    return PublishResult(reply[0].decode(), bool(reply[1]))


def _run_script(channel: Any, partition: str | None, name: str, *arguments: str) -> Any:
    """Run ``lua/<name>.lua`` over one of a channel's connections."""
    from redis.exceptions import NoScriptError

    keys, client = _get_keys(channel, partition), get_plain_client(channel, partition)
    script = load_script(name, keys.names)
    try:
        return client.evalsha(script.sha1, 1, keys.nothing, keys.prefix, *arguments)
    except NoScriptError:
        return client.eval(script.source, 1, keys.nothing, keys.prefix, *arguments)


def _get_keys(channel: Any, partition: str | None) -> Keys:
    """Return the names of a channel's keys, or of those in another partition."""
    names = KombuNames(*(getattr(channel, name) or "" for name in KombuNames._fields))
    if partition is not None:
        names = names._replace(global_keyprefix=channel.partition_map.get_key_prefix(partition))
    return Keys(names)
