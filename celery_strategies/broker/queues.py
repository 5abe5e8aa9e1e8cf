"""What the definition of a Kombu queue and the settings mean for the broker."""

from __future__ import annotations

from dataclasses import replace

from kombu import Queue

from celery_strategies.broker.models import QueueOptions
from celery_strategies.settings import Settings


def is_broadcast(queue: Queue) -> bool:
    """Return whether a queue is bound to a fanout exchange, whose messages Kombu sends with Pub/Sub."""
    exchanges = [queue.exchange, *(binding.exchange for binding in queue.bindings)]
    return any(exchange and exchange.type == "fanout" for exchange in exchanges)


def build_queue_options(queue: Queue, settings: Settings) -> QueueOptions:
    """Return the fair share, limit and ordering options that the settings give a queue."""
    limits = settings.limits
    share_by_time = settings.fair_share_by == "time"
    options = QueueOptions(
        single_active=queue.name in settings.single_active_consumer
        or bool((queue.queue_arguments or {}).get("x-single-active-consumer")),
        stop_at_failure=queue.name in settings.stop_at_failure,
        queue_limit=limits.queues.get(queue.name),
    )
    if settings.group_mode:
        return replace(
            options,
            tenant_header=settings.group_key_header,
            share_by_time=share_by_time,
            ordered=True,
        )
    if settings.has_tenant_header and queue.name not in settings.fair_share_exclude:
        return replace(
            options,
            tenant_header=settings.fair_key_header,
            weight_header=settings.fair_weight_header,
            concurrency_header=settings.fair_concurrency_header,
            share_by_time=share_by_time,
            tenant_limits=dict(limits.tenants),
            tenant_default_limit=limits.tenant_default,
        )
    return options
