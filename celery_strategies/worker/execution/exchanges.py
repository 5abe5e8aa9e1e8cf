"""Keep a retry from vanishing or multiplying in a topic exchange.

A retry repeats its job's exchange and routing key, but names no queue. On Redis, only a connection that has declared an
exchange knows its type. Any other takes it for a direct one, finds no binding with that key, and drops the message.
One that knows the type passes the retry to every queue that the key matches, whose own copy of the job may have ended.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from celery import Celery
from kombu import Exchange

from celery_strategies.upstream.app import confine_topics


class Origin(NamedTuple):
    """How a job has reached its worker."""

    queue: str
    delivery_info: Mapping[str, object] | None


class ForeignExchange(Exchange):
    """An exchange that none of the app's queues names, so that only its bindings in Redis show its type."""

    #: The next attempt may find other bindings.
    can_cache_declaration = False

    def declare(
        self, nowait: bool = False, passive: bool | None = None, channel: Any = None
    ) -> None:
        """Declare a topic exchange if the channel doesn't know this one, and a binding has a pattern."""
        channel = channel or self.channel
        if self.name not in channel.state.exchanges and any(
            pattern for _, pattern, *_ in channel.get_table(self.name)
        ):
            Exchange(self.name, "topic").declare(channel=channel)


def declare_retry_exchange(app: Celery, options: Mapping[str, Any]) -> dict[str, object]:
    """Return the option that makes a retry with these *options* declare its exchange, if that may be a topic."""
    name = options.get("exchange")
    if not (name and isinstance(name, str)) or options.get("declare") is not None:
        return {}
    exchange = _find_exchange(app, name)
    if exchange is not None and exchange.type != "topic":
        return {}
    declared = [ForeignExchange(name) if exchange is None else exchange]
    # This option replaces Celery's own declaration of the queue.
    if queue := options.get("queue"):
        declared.append(app.amqp.queues[queue] if isinstance(queue, str) else queue)
    return {"declare": declared}


def confine_retry(
    app: Celery, origin: Origin | None, send_task: Callable[..., object]
) -> Callable[..., object]:
    """Return a *send_task* that puts a job's retry into the job's own queue alone, unless it takes another route."""
    if origin is None:
        return send_task

    def send_retry(*args: object, **options: Any) -> object:
        route = origin.delivery_info or {}
        is_repeated = all(
            options.get(name) == route.get(name) for name in ("exchange", "routing_key")
        )
        if not (is_repeated and options.get("declare")):
            return send_task(*args, **options)
        with (
            app.producer_or_acquire(options.pop("producer", None)) as producer,
            confine_topics(producer, origin.queue),
        ):
            return send_task(*args, **options, producer=producer)

    return send_retry


def _find_exchange(app: Celery, name: str) -> Any:
    """Return the exchange with this name to which one of the app's queues is bound, or None."""
    queues: list[Any] = list(app.amqp.queues.values())
    exchanges = (binding.exchange for queue in queues for binding in (queue, *queue.bindings))
    return next((exchange for exchange in exchanges if exchange and exchange.name == name), None)
