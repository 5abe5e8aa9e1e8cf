"""Read-only queries for the rules, rates and pauses of limits.

Times are Unix timestamps in milliseconds, by the Redis clock. The queries are not atomic.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.models import LimitId, QueueOptions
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
    records = get_limits(store, [LimitId.parse(member.decode()) for member, _ in members])
    for tenant, until_ms in store.scan_items("ZSCAN", store.keys.paused_tenants):
        limit_id = LimitId.for_tenant_pause(tenant.decode())
        records[limit_id] = LimitRecord(paused_until_ms=int(float(until_ms)))
    return records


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
        limit_ids: Task limits, or the queue and tenant limits of one queue.
        options: That queue's options, which supply the rules that are not overridden.
    """
    hashes = execute_batched(
        store, [("HMGET", store.keys.limit(each), *LIMIT_FIELDS) for each in limit_ids]
    )
    headers = _get_header_limits(store, limit_ids) if options and options.has_header_limits else {}
    return {
        limit_id: _parse_limit(limit_id, values, options, headers.get(limit_id))
        for limit_id, values in zip(limit_ids, hashes, strict=True)
    }


def _get_header_limits(store: Store, limit_ids: Sequence[LimitId]) -> dict[LimitId, LimitRule]:
    """Return the rules of those tenants whose newest message has a concurrency. See ``_header_limits.lua``."""
    tenants = [each for each in limit_ids if each.scope == "tenant"]
    entries = execute_batched(
        store,
        [("HGET", store.keys.header_limits(str(each.queue)), str(each.name)) for each in tenants],
    )
    return {
        limit_id: LimitRule(percent=float(value[:-1]))
        if value.endswith(b"%")
        else LimitRule(int(value))
        for limit_id, entry in zip(tenants, entries, strict=True)
        if entry and (value := entry.partition(b" ")[2])
    }


def _parse_limit(
    limit_id: LimitId,
    values: Sequence[bytes | None],
    options: QueueOptions | None,
    header: LimitRule | None,
) -> LimitRecord:
    """Return the state of a limit from the values of its ``LIMIT_FIELDS``, and the rule in its tenant's header."""
    state = {name: float(value) for name, value in zip(LIMIT_FIELDS, values, strict=True) if value}
    concurrency, interval_ms, burst, percent = map(state.get, LimitRule._fields)
    is_from_header = False
    if options and concurrency is None and interval_ms is None and percent is None:
        concurrency, interval_ms, burst, percent = (
            _get_configured_rule(limit_id, options) or LimitRule()
        )
        if header and limit_id.name not in options.tenant_limits:
            concurrency, percent, is_from_header = header.concurrency, header.percent, True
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


def _get_configured_rule(limit_id: LimitId, options: QueueOptions) -> LimitRule | None:
    """Return the rule that a queue's options give the queue or one of its tenants."""
    if limit_id.name is None:
        return options.queue_limit
    default = options.tenant_default_override or options.tenant_default_limit
    return options.tenant_limits.get(limit_id.name, default)
