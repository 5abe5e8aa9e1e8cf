"""Send Celery's task events from a slot, in Celery's and Kombu's format."""

from __future__ import annotations

from typing import Any

from kombu.utils.json import dumps

from celery_strategies.broker.connect import Stores


def make_dispatcher(app: Any, hostname: str, stores: Stores) -> Any:
    """Return Celery's event dispatcher for the slots of a process. It does not wait for Redis."""
    channel: Any = app.connection_for_write().default_channel

    def publish(exchange: str, message: Any, routing_key: str, **_: Any) -> None:
        topic = channel._get_publish_topic(exchange, routing_key)
        stores.use(lambda store: store.link.tell(("PUBLISH", topic, dumps(message))))

    channel._put_fanout = publish
    return app.events.Dispatcher(
        channel=channel, hostname=hostname, enabled=True, buffer_group=["task"]
    )
