"""What the settings of a worker say of the queues that it reads."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import kombu

from celery_strategies.broker.keys import Queue
from celery_strategies.settings import LimitRule, Settings


def describe(
    queues: Iterable[kombu.Queue], settings: Settings, priority_steps: Iterable[int]
) -> list[tuple[Queue, dict[str, Any]]]:
    """Return queues as :meth:`Shared.read` wants them: by rank, and in the order of *queues*.

    *priority_steps* are those of the Kombu channel.
    """
    by_rank = sorted(queues, key=lambda queue: settings.ranks.get(queue.name, float("inf")))
    return [
        (
            Queue(
                queue.name, "".join(map(str, settings.get_priority_steps(queue, priority_steps)))
            ),
            options_of(queue, settings),
        )
        for queue in by_rank
    ]


def _encode(rule: LimitRule) -> dict[str, float]:
    fields = {
        "most": rule.concurrency,
        "every": rule.interval_ms,
        "burst": rule.interval_ms and rule.burst,
    }
    return {name: value for name, value in fields.items() if value}


def options_of(queue: kombu.Queue, settings: Settings) -> dict[str, Any]:
    """Return what is special about a queue, as ``set_queue.lua`` has it."""
    is_single = queue.name in settings.single_active_consumer or bool(
        (queue.queue_arguments or {}).get("x-single-active-consumer")
    )
    rules = {**settings.limits.tenants, "*": settings.limits.tenant_default}
    tenant, weight = None, None
    limits = {name: _encode(rule) for name, rule in rules.items() if rule}
    if settings.group_mode:
        tenant, limits = settings.group_key_header, {"*": {"most": 1}}
    elif settings.fair_share or limits:
        tenant, weight = settings.fair_key_header, settings.fair_weight_header
    if queue.name in settings.limits.queues:
        limits[""] = _encode(settings.limits.queues[queue.name])
    return {
        "tenant": tenant,
        "weight": weight,
        "by_time": (tenant and settings.fair_share_by == "time") or None,
        "limits": limits or None,
        "ordered": bool(settings.group_mode) or None,
        "single": is_single or None,
    }
