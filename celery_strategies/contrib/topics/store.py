"""Store topic subscriptions in a Redis hash that maps task names to ``[queue, patterns]``."""

from __future__ import annotations

import json
from collections.abc import Mapping
from itertools import chain
from typing import Any, NamedTuple

from kombu import Producer

from celery_strategies.broker.full_redis import write_even_if_full
from celery_strategies.broker.publish import get_channel_keys
from celery_strategies.errors import unsupported_broker

#: What follows ``KEY_ROOT`` in the key of the hash. No script uses it.
KEY = "subscriptions"


class Subscription(NamedTuple):
    """The queue of an event handler and the topic patterns that it subscribes to."""

    queue: str
    patterns: tuple[str, ...]


class SubscriptionStore:
    """Read and write subscriptions over a producer's connection.

    Args:
        producer: The producer whose connection is used.
        retry_policy: Keyword arguments for ``kombu.Connection.ensure``.

    Raises:
        ImproperlyConfigured: The broker is not Redis.
    """

    def __init__(self, producer: Producer, retry_policy: Mapping[str, object]) -> None:
        self._producer: Any = producer  # The stubs do not describe the Redis channel.
        self._retry_policy = retry_policy
        connection: Any = producer.connection
        if connection.transport.driver_type != "redis":
            raise unsupported_broker(connection.transport_cls)

    def get_all(self) -> dict[str, Subscription]:
        """Return all subscriptions by task name."""
        subscriptions = {}
        for task_name, value in self._execute("HGETALL").items():
            queue, patterns, *_ = json.loads(value)
            subscriptions[task_name.decode()] = Subscription(queue, tuple(patterns))
        return subscriptions

    def save(self, subscriptions: Mapping[str, Subscription]) -> None:
        """Add or replace subscriptions, given by task name."""
        if subscriptions:
            fields = ((name, json.dumps(value)) for name, value in subscriptions.items())
            self._execute("HSET", *chain.from_iterable(fields))

    def delete(self, task_name: str) -> None:
        """Delete the subscription of a task, if there is one."""
        self._execute("HDEL", task_name)

    def _execute(self, command: str, *arguments: str) -> Any:
        """Run a command on the subscriptions hash, reconnecting according to the retry policy."""
        producer = self._producer

        def attempt() -> object:
            """Run the command once, over the producer's current channel."""
            channel = producer.channel
            key = get_channel_keys(channel, channel.global_keyprefix).format(KEY)
            return write_even_if_full(channel, command, key, *arguments)

        return producer.connection.ensure(producer, attempt, **self._retry_policy)()
