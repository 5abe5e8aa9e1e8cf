"""Read-only queries for the rules, rates and pauses of limits.

Times are Unix timestamps in seconds, by the Redis clock. The queries are not atomic.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.models import LimitId, QueueOptions
from celery_strategies.broker.models.queues import parse_rule
from celery_strategies.broker.operations.workers import RunningJob
from celery_strategies.broker.store import Store
from celery_strategies.settings import LimitRule

#: For how many seconds the unused part of a rate counts as demand for more slots.
UNUSED_RATE_WINDOW = 10
#: The fields of a limit's hash that operators see.
LIMIT_FIELDS = (
    *LimitRule._fields,
    *("workers", "next_start", "paused_until", "override", "backoff_until", "total_cost"),
)


@dataclass(frozen=True)
class Limit:
    """The limit of a task, queue or tenant. Every queue and tenant has one, which may restrict nothing."""

    id: LimitId
    #: For display, such as ``crm`` or ``acme in reports``. Like the jobs, it is set only in a snapshot.
    name: str = ""
    #: The maximum number of running jobs, or None for unlimited. For a percent limit, its current value.
    concurrency: int | None = None
    #: The time between two starts, or 0 if there is no rate.
    interval: float = 0
    #: How many jobs the rate lets start at once.
    burst: int = 1
    #: When the rate and a back-off allow the next start.
    available_at: float = 0
    paused_until: float | None = None
    #: Whether an operator has set the concurrency or the rate.
    is_overridden: bool = False
    #: Until when a job's ``Backoff`` has suspended the limit.
    backoff_until: float | None = None
    #: The sum of the costs of the started jobs, if each job has its own cost.
    total_cost: float | None = None
    #: The queued jobs that the limit applies to. Throttled jobs count only for their task limit.
    backlog: int = 0
    running_jobs: list[RunningJob] = field(default_factory=list)
    #: The percentage of the slots from which the concurrency follows, if it is not a fixed number.
    percent: float | None = None
    #: Whether the concurrency is that of the tenant's plan.
    is_from_header: bool = False

    @property
    def is_active(self) -> bool:
        """Whether the limit has a concurrency, a rate or a pause."""
        return bool(self.concurrency or self.interval or self.paused_until)

    @property
    def is_suspended(self) -> bool:
        """Whether the limit is paused or backing off."""
        return bool(self.paused_until or self.backoff_until)

    @property
    def room(self) -> float:
        """How many more jobs the concurrency allows. Negative if it is exceeded."""
        return math.inf if self.concurrency is None else self.concurrency - len(self.running_jobs)

    @property
    def is_full(self) -> bool:
        """Whether as many jobs are running as the concurrency allows."""
        return self.room <= 0

    def get_capacity(self, now: float) -> float:
        """Return how many more jobs may start now. The result is infinite if nothing restricts them."""
        if max(self.available_at, self.paused_until or 0) > now:
            return 0
        capacity = max(0, self.room)
        return min(capacity, self.burst) if self.interval else capacity

    def get_scaling_capacity(self, now: float) -> float:
        """Return how many additional slots could be kept busy under this limit.

        Unlike :meth:`get_capacity`, this ignores the jobs of dead workers, which a new worker would recover, and
        includes the starts that the rate has recently allowed but no slot has used. It also ignores a percentage,
        which allows more jobs with every slot that is added.
        """
        unused = min(now - self.available_at, UNUSED_RATE_WINDOW)
        unused_starts = int(unused / self.interval) if self.interval else 0
        live_jobs = [job for job in self.running_jobs if job.worker_is_alive]
        relaxed = replace(self, running_jobs=live_jobs, burst=max(self.burst, unused_starts))
        if self.percent is not None:
            relaxed = replace(relaxed, concurrency=None)
        return relaxed.get_capacity(now)


def get_overrides(store: Store, now: float) -> dict[LimitId, Limit]:
    """Return the limits that an operator has overridden or paused. Configured rules are not applied."""
    members = store.scan_items("ZSCAN", store.keys.overrides)
    limits = get_limits(store, [LimitId.parse(member.decode()) for member, _ in members], now)
    return {each.id: each for each in limits.values() if each.is_overridden or each.paused_until}


def get_limits(
    store: Store, limit_ids: Sequence[LimitId], now: float, options: QueueOptions | None = None
) -> dict[LimitId, Limit]:
    """Return the state of limits, as ``get_state`` in ``lua/limits/_limits.lua`` computes it.

    Unlike that function, this one does not reset a next start that is too far ahead.

    Args:
        store: The broker connection.
        limit_ids: Task limits, or the limits of one queue and its tenants.
        now: Pauses and back-offs that have ended by then are left out.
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
        limit_id: _parse_limit(limit_id, values, now, options, plans)
        for limit_id, values in zip(limit_ids, hashes, strict=True)
    }


def _parse_limit(
    limit_id: LimitId,
    values: Sequence[bytes | None],
    now: float,
    options: QueueOptions | None,
    plans: Mapping[str, LimitRule],
) -> Limit:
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
    # Celery's rate_limit is per worker.
    interval = (interval_ms or 0) / 1000 / (state.get("workers") or 1)
    rate_allows_at = state.get("next_start", 0) / 1000 - interval * ((burst or 1) - 1)
    pause, backoff = (state.get(name, 0) / 1000 for name in ("paused_until", "backoff_until"))
    # A delay is stored as a pause, but nobody can resume it.
    if limit_id.scope in ("retry", "resume"):
        return Limit(limit_id, available_at=pause)
    return Limit(
        limit_id,
        concurrency=None if concurrency is None else int(concurrency),
        percent=percent,
        interval=interval,
        burst=int(burst or 1),
        available_at=max(rate_allows_at, backoff or -math.inf),
        paused_until=pause if pause > now else None,
        backoff_until=backoff if backoff > now else None,
        is_overridden=bool(state.get("override")),
        total_cost=state.get("total_cost"),
        is_from_header=is_from_header,
    )
