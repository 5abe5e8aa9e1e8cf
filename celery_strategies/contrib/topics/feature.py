"""How the event bus joins a worker."""

from __future__ import annotations

from typing import Any

from celery import Celery
from kombu import Producer

from celery_strategies.consumer.features import Feature
from celery_strategies.contrib.topics import get_handlers, get_subscriptions
from celery_strategies.contrib.topics.store import SubscriptionStore


class Topics(Feature[Any, Any]):
    """Rank the queues of the event handlers, and keep their subscriptions in Redis."""

    def get_queue_ranks(self, app: Celery) -> dict[str, int]:
        """Return the ranks passed to ``EventBus.on``, by queue name."""
        return {
            handler.subscription.queue: handler.queue_rank
            for handler in get_handlers(app)
            if handler.queue_rank is not None
        }

    def restore_state(self, app: Celery, channel: Any) -> None:
        """Save the subscriptions of the app's event handlers, in one attempt."""
        SubscriptionStore(Producer(channel), {"max_retries": 0}).save(get_subscriptions(app))
