"""The event bus of an app: who handles which topics, and publishing.

A hash in Redis has the queue and the patterns of each handler, by the name of its task. Whoever
publishes an event reads it, and sends an ordinary task to each handler that wants the topic.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cached_property
from itertools import chain
from typing import Any

from celery import Celery, Task, bootsteps
from celery.result import AsyncResult
from redis import Redis

from celery_strategies.broker.keys import Keys
from celery_strategies.errors import not_redis
from celery_strategies.events.topics import check, matches
from celery_strategies.publishing.mistakes import settings_of, tolerant
from celery_strategies.publishing.tenant import ask
from celery_strategies.settings import Settings


class Handler(Task):
    """A task that handles events."""

    #: The patterns of the topics that it wants.
    topics: tuple[str, ...]
    event_queue: str
    event_rank: int | None

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Have workers read the queue, too, if ``-Q`` does not name theirs."""
        super().on_bound(app)
        queues: Any = app.amqp.queues
        if queues._consume_from is None:
            queues.select_add(queues.get(cls.event_queue) or queues.new_missing(cls.event_queue))


def handlers_of(app: Celery) -> list[Handler]:
    """Return the handlers that this process knows."""
    return [task for task in app.tasks.values() if isinstance(task, Handler)]


def ranks_of(app: Celery) -> dict[str, int]:
    """Return the ranks that handlers give to their queues."""
    return {
        handler.event_queue: handler.event_rank
        for handler in handlers_of(app)
        if handler.event_rank is not None
    }


class EventBus:
    """Publish events, and have tasks handle them. Make it where the app is made."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        app.steps["consumer"].add(DeclareHandlers)

    def on(
        self, *patterns: str, queue: str, rank: int | None = None, **options: Any
    ) -> Callable[[Callable[..., Any]], Any]:
        """Make a function the handler of all topics that *patterns* stand for.

        It becomes a task that is called with a topic and a payload. Workers read its *queue*, which
        has this *rank* unless ``strategies_ranks`` names another. *options* are those of
        ``app.task``. Raises ImproperlyConfigured for a wrong pattern.
        """
        for pattern in patterns:
            check(pattern)
        base = type("Handler", (Handler, options.pop("base", None) or self.app.Task), {})
        return self.app.task(
            base=base, topics=patterns, event_queue=queue, event_rank=rank, shared=False, **options
        )

    def publish(self, topic: str, payload: Any = None, **options: Any) -> list[AsyncResult]:
        """Send a task to each handler that wants *topic*, and return their results.

        Where nobody wants it, the event is gone, and the list is empty. *options* are those of
        ``apply_async``, such as ``countdown`` and ``priority``.
        """
        headers = {**self._whose(topic, payload), **(options.pop("headers", None) or {})}
        return [
            self.app.signature(task, (topic, payload)).apply_async(
                queue=queue, headers=headers, **options
            )
            for task, (queue, patterns) in self._handlers().items()
            if any(matches(pattern, topic) for pattern in patterns)
        ]

    def declare(self) -> None:
        """Say in Redis what the handlers of this process want.

        Workers call this when they connect. ``publish`` does it for handlers that Redis does not know.
        """
        self._declare(self._known())

    def forget(self, task: str) -> None:
        """Send no more events to a handler that is gone, by the name of its task."""
        self._ask("HDEL", task)

    def _known(self) -> dict[str, Any]:
        """Return queue and patterns of the handlers of this process, by the names of their tasks."""
        return {
            handler.name: (handler.event_queue, handler.topics) for handler in handlers_of(self.app)
        }

    def _handlers(self) -> dict[str, Any]:
        """Return the same of all handlers."""
        known = self._known()
        if self.app.conf.task_always_eager:
            return known
        texts = self._ask("HGETALL")
        declared = {name.decode(): json.loads(text) for name, text in texts.items()}
        missing = {name: known[name] for name in known.keys() - declared.keys()}
        self._declare(missing)
        return {**declared, **missing}

    def _declare(self, handlers: dict[str, Any]) -> None:
        if handlers:
            texts = ((name, json.dumps(handler)) for name, handler in handlers.items())
            self._ask("HSET", *chain.from_iterable(texts))

    def _ask(self, command: str, *arguments: str) -> Any:
        """Ask Redis for something about the hash of handlers, as often as a publish would."""
        with self.app.producer_or_acquire() as producer:
            if producer.connection.transport.driver_type != "redis":
                raise not_redis(producer.connection.transport_cls)

            def ask() -> Any:
                channel = producer.channel
                # Kombu's own client puts its prefix in front of some commands, and not of others.
                client = Redis(connection_pool=channel.client.connection_pool)
                key = Keys(channel.global_keyprefix).events
                return client.execute_command(command, key, *arguments)

            policy = self.app.conf.task_publish_retry_policy
            ask_again: Any = producer.connection.ensure(producer, ask, **policy)
            return ask_again()

    @cached_property
    def _settings(self) -> Settings:
        return settings_of(self.app.conf)

    def _whose(self, topic: str, payload: Any) -> dict[str, Any]:
        """Return the header that says whose an event is. Whoever sends the tasks checks it."""
        settings, tenant = self._settings, None
        function = settings.event_fair_share
        if function:
            setting, about = "strategies_event_fair_share", f"topic {topic}"
            with tolerant(settings, "tenant"):
                tenant = ask(setting, function, topic, payload, about=about)
        return {} if tenant is None else {settings.fair_key_header: tenant}


class DeclareHandlers(bootsteps.StartStopStep):
    """Say in Redis what the handlers of a worker want, each time that the worker connects."""

    requires = ("celery.worker.consumer:Connection",)

    def start(self, consumer: Any) -> None:
        EventBus(consumer.app).declare()
