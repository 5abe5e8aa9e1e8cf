"""Own the one wrap around Celery's task sender, through which every task of an app goes.

Celery's signal ``before_task_publish`` would not do: it swallows what is raised where ``strategies_strict`` is set.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from types import MappingProxyType
from typing import Any

from kombu import Queue

from celery_strategies.publishing.errbacks import tag_errbacks
from celery_strategies.publishing.mistakes import settings_of, tolerant
from celery_strategies.publishing.priority import publishing_with, set_priority
from celery_strategies.publishing.tenant import Publication, headers_of, tags_of
from celery_strategies.settings import Settings

Sender = Callable[..., Any]


def wrap(amqp: Any, send_task_message: Sender) -> Sender:
    """Return a task sender that gives each message its priority and its tags, if the settings ask for any."""
    settings = settings_of(amqp.app.conf)  # If this raises, Celery asks again for the next job.
    if settings == Settings(strict=settings.strict):
        return send_task_message
    tags = tags_of(settings)

    def send(producer: Any, name: str, message: Any, **options: Any) -> Any:
        queue, levels = _queue(amqp, options), None
        with tolerant(settings, "priority"):
            levels = settings.levels(queue) if queue else None
        set_priority(settings, levels, options)
        if tags:
            tag_message(name, message, queue, options)
        with publishing_with(producer, levels):
            return send_task_message(producer, name, message, **options)

    def tag_message(name: str, message: Any, queue: Queue | None, options: dict[str, Any]) -> None:
        if isinstance(message.body, dict):  # task protocol 1
            fields = embed = message.body
            args, kwargs = fields["args"], fields["kwargs"]
        else:
            fields, (args, kwargs, embed) = message.headers, message.body
        publication = Publication(
            task=name,
            id=fields["id"],
            args=args,
            kwargs=kwargs,
            queue=queue.name if queue else None,
            priority=options.get("priority"),
            headers=MappingProxyType(options.get("headers") or {}),
            app=amqp.app,
        )
        headers = dict(publication.headers)
        for tag in tags:
            found = headers_of(tag, publication, fields, settings)
            tag_errbacks(embed, found)
            is_named = headers.pop(tag.name_header, None) is not None
            if is_named and not isinstance(headers.get(tag.weight_header, 1), (int, float)):
                del headers[tag.weight_header]  # It is in `found` as a number, or it was logged.
            headers = {**found, **headers}
        # For those who look how long it waits.
        options["headers"] = {**headers, "fair_sent": round(time.time(), 3)}

    return send


def _queue(amqp: Any, options: dict[str, Any]) -> Queue | None:
    """Return the queue of a publish, as Celery finds it; None if an exchange decides."""
    # Celery's router names the default queue also beside an exchange.
    if options.get("exchange") and options.get("routing_key"):
        return None
    queue: Queue | str = options.get("queue") or amqp.default_queue
    found: Queue = amqp.queues[queue] if isinstance(queue, str) else queue
    return found
