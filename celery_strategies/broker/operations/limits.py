"""Read-only queries for the rules, rates and pauses of limits.

Times are Unix timestamps in milliseconds, by the Redis clock. The queries are not atomic.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.models import LimitId, QueueOptions
from celery_strategies.broker.models.queues import parse_rule
from celery_strategies.broker.store import Store
from celery_strategies.settings import LimitRule

#: The fields of a limit's hash that operators see.
LIMIT_FIELDS = (
    *LimitRule._fields,
    *("workers", "next_start", "paused_until", "override", "backoff_until", "total_cost"),
)


class LimitRecord(NamedTuple):
    """The effective rule of a limit, and the state of its rate and pause."""

    rule: LimitRule = LimitRule()
    #: When the rate allows the next start.
    available_at_ms: float = 0
    #: May be in the past. 0 if the limit has no pause.
    paused_until_ms: int = 0
    is_overridden: bool = False
    #: May be in the past. 0 if no job has raised ``Backoff``.
    backoff_until_ms: int = 0
    #: The sum of the costs of the started jobs. None for a limit without costs.
    total_cost: float | None = None
    #: Whether the concurrency or the percentage is that of the tenant's messages.
    is_from_header: bool = False


def get_overrides(store: Store) -> dict[LimitId, LimitRecord]:
    """Return the limits that an operator has overridden or paused. Configured rules are not applied."""
    members = store.scan_items("ZSCAN", store.keys.overrides)
    return get_limits(store, [LimitId.parse(member.decode()) for member, _ in members])


def get_paused_limits(records: Mapping[LimitId, LimitRecord], now_ms: int) -> set[LimitId]:
    """Return the limits whose pause has not ended."""
    return {limit_id for limit_id, record in records.items() if record.paused_until_ms > now_ms}


def get_limits(
    store: Store, limit_ids: Sequence[LimitId], options: QueueOptions | None = None
) -> dict[LimitId, LimitRecord]:
    """Return the state of limits, as ``get_state`` in ``lua/limits/_limits.lua`` computes it.

    Unlike that function, this one does not reset a next start that is too far ahead.

    Args:
        store: The broker connection.
        limit_ids: Task limits, or the limits of one queue and its tenants.
        options: That queue's options, which supply the rules that are not overridden.
    """
    hashes = execute_batched(
        store, [("HMGET", store.keys.limit(each), *LIMIT_FIELDS) for each in limit_ids]
    )
    names = ["", *(str(each.name) for each in limit_ids if each.scope == "overall")]
    names = names if options and options.has_tenant_rules else []
    entries = execute_batched(store, [("HGET", store.keys.plans, name) for name in names])
    plans = {
        name: parse_rule(json.loads(entry))
        for name, entry in zip(names, entries, strict=True)
        if entry
    }
    return {
        limit_id: _parse_limit(limit_id, values, options, plans)
        for limit_id, values in zip(limit_ids, hashes, strict=True)
    }


def _parse_limit(
    limit_id: LimitId,
    values: Sequence[bytes | None],
    options: QueueOptions | None,
    plans: Mapping[str, LimitRule],
) -> LimitRecord:
    """Return the state of a limit from the values of its ``LIMIT_FIELDS``, and the entries of ``_plans.lua``."""
    state = {name: float(value) for name, value in zip(LIMIT_FIELDS, values, strict=True) if value}
    concurrency, interval_ms, burst, percent = map(state.get, LimitRule._fields)
    is_from_header = False
    if options and concurrency is None and interval_ms is None and percent is None:
        configured = options.tenant_default_override if limit_id.name else options.queue_limit
        name, plan = str(limit_id.name), None
        if limit_id.scope == "overall" and not (configured := options.tenant_limits.get(name)):
            configured, plan = plans.get("", options.tenant_default_limit), plans.get(name)
        concurrency, interval_ms, burst, percent = configured or LimitRule()
        if plan and (plan.concurrency or plan.percent):
            concurrency, percent, is_from_header = plan.concurrency, plan.percent, True
    if options and options.ordered and limit_id.scope == "tenant" and limit_id.name:
        concurrency, percent = 1 if concurrency is None else min(concurrency, 1), None
    rule = LimitRule(
        concurrency=None if concurrency is None else int(concurrency),
        # Celery's rate_limit is per worker.
        interval_ms=(interval_ms or 0) / (state.get("workers") or 1),
        burst=int(burst or 1),
        percent=percent,
    )
    rate_allows_at = state.get("next_start", 0) - rule.interval_ms * (rule.burst - 1)
    return LimitRecord(
        rule,
        max(rate_allows_at, state.get("backoff_until") or -math.inf),
        int(state.get("paused_until", 0)),
        bool(state.get("override")),
        int(state.get("backoff_until", 0)),
        state.get("total_cost"),
        is_from_header,
    )
