"""Read-only queries for the state of workers, queues and limits.

Times are Unix timestamps in milliseconds, by the Redis clock. The queries are not atomic.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from celery_strategies.broker.batching import execute_batched, scan_items, scan_keys
from celery_strategies.broker.connection import Argument
from celery_strategies.broker.models import (
    ALL_PRIORITIES,
    LimitId,
    QueueOptions,
    ReservationRecord,
    SubqueueId,
    WorkerInfo,
)
from celery_strategies.broker.store import Store
from celery_strategies.settings import LimitRule

#: As in ``lua/lib/locks.lua``.
LOCK_TTL_MS = 2000
#: Seconds to spend on scanning for Kombu's bindings, since the database may have millions of other keys.
BINDING_SCAN_TIMEOUT = 0.25


class WorkerRecord(NamedTuple):
    """A registered worker."""

    id: str
    info: WorkerInfo
    last_heartbeat_ms: int
    is_alive: bool
    reservations: list[ReservationRecord]


class JobList(NamedTuple):
    """A Redis list of queued jobs: one of Kombu's priority lists, or a subqueue."""

    key: str
    priority: int
    length: int
    #: The remaining fields apply only to a subqueue.
    is_subqueue: bool = False
    tenant: str | None = None
    #: The task limit that throttles these jobs.
    throttled_by: LimitId | None = None
    #: Within a priority, the subqueue with the lowest value is served next.
    virtual_finish_time: float = 0
    #: Whether this is the subqueue's list of due and requeued jobs, which precede its other jobs.
    is_due: bool = False
    #: When a limit unblocked this throttled subqueue. Infinite for all other lists.
    unblocked_at: float = math.inf
    #: The limit for which an earlier job of the same ordered sequence waits.
    blocked_by: LimitId | None = None

    @property
    def order_in_tenant(self) -> tuple[float, bool]:
        """A sort key for the lists of one tenant and priority, as ``select_subqueue`` in ``dequeue.lua`` has them."""
        return 0 if self.is_due and not self.throttled_by else self.unblocked_at, not self.is_due

    @property
    def is_blocked(self) -> bool:
        """Whether the subqueue is on the wait list of a limit."""
        return self.virtual_finish_time == math.inf


class QueueRecord(NamedTuple):
    """The stored state of a queue."""

    #: Only the non-empty lists.
    kombu_lists: list[JobList]
    scheduled: int
    #: Scheduled jobs whose ETA has passed, and that no worker has promoted yet.
    due: int
    dead_letters: int
    #: The id of the worker that holds the single active consumer lock.
    lock_owner: str | None
    #: Weights by tenant, from message headers.
    weights: dict[str | None, float]
    #: Weights by tenant, set by an operator.
    weight_overrides: dict[str | None, float]


class LimitRecord(NamedTuple):
    """The effective rule of a limit, and the state of its rate and pause."""

    rule: LimitRule = LimitRule()
    #: When the rate allows the next start.
    available_at_ms: float = 0
    #: May be in the past. 0 if the limit has no pause.
    paused_until_ms: int = 0


def get_time_ms(store: Store) -> int:
    """Return the current time of the Redis server."""
    seconds, microseconds = store.connection.execute("TIME")
    return int(seconds) * 1000 + int(microseconds) // 1000


def get_workers(store: Store, now_ms: int) -> list[WorkerRecord]:
    """Return all registered workers, including dead ones whose jobs are not yet recovered."""
    workers = []
    for member, score in _read_pairs(store, "ZRANGE", store.keys.workers, 0, -1, "WITHSCORES"):
        worker_id, lease_expiry_ms = member.decode(), float(score)
        fields = dict(_read_pairs(store, "HGETALL", store.keys.worker(worker_id)))
        info = WorkerInfo.parse(fields[b"info"]) if b"info" in fields else WorkerInfo(worker_id)
        reservations = [
            ReservationRecord.parse(value) for field, value in fields.items() if field.isdigit()
        ]
        heartbeat_ms = int(lease_expiry_ms - 1000 * info.stale_after)
        workers.append(
            WorkerRecord(worker_id, info, heartbeat_ms, now_ms < lease_expiry_ms, reservations)
        )
    return workers


def get_queue_options(store: Store) -> dict[str, QueueOptions]:
    """Return the stored options by queue name. A queue without an entry has no subqueues."""
    stored = _read_pairs(store, "HGETALL", store.keys.queues)
    return {name.decode(): QueueOptions.parse(options) for name, options in stored}


def get_bound_queues(store: Store) -> set[str]:
    """Return the queues in Kombu's binding tables, which include those that only producers have declared.

    The scan ends after ``BINDING_SCAN_TIMEOUT``, so the result may be incomplete.
    """
    tables = [
        key
        for key in scan_keys(store, store.keys.kombu_bindings("*"), BINDING_SCAN_TIMEOUT)
        if not key.endswith("pidbox") and not key.startswith(store.keys.kombu_bindings("celeryev"))
    ]
    return {
        queue
        for bindings in execute_batched(store, [("SMEMBERS", key) for key in tables])
        for binding in bindings
        if (queue := store.keys.parse_kombu_binding(binding.decode(errors="replace")))
    }


def get_queue(store: Store, queue: str, now_ms: int) -> QueueRecord:
    """Return the state of a queue, apart from its subqueues and limits."""
    lists = [store.keys.kombu_list(queue, priority) for priority in ALL_PRIORITIES]
    *lengths, scheduled, due, dead_letters = execute_batched(
        store,
        [
            *(("LLEN", key) for key in lists),
            ("ZCARD", store.keys.scheduled(queue)),
            ("ZCOUNT", store.keys.scheduled(queue), "-inf", now_ms),
            ("XLEN", store.keys.dead(queue)),
        ],
    )
    state = {
        field.decode(errors="replace"): value.decode()
        for field, value in scan_items(store, "HSCAN", store.keys.state(queue))
    }
    weights: dict[str | None, float] = {}
    overrides = {}
    # If a tenant has several weights, that of its highest priority wins.
    for field in sorted(state):
        kind, _, suffix = field.partition(":")
        if kind == "weight":
            _priority, _, tenant = suffix.partition(":")
            weights.setdefault(SubqueueId.parse(tenant).tenant, float(state[field]))
        elif kind == "weight_override":
            overrides[SubqueueId.parse(suffix).tenant] = float(state[field])
    is_locked = abs(now_ms - float(state.get("lock_renewed_at", 0))) < LOCK_TTL_MS
    return QueueRecord(
        kombu_lists=[
            JobList(key, priority, length)
            for key, priority, length in zip(lists, ALL_PRIORITIES, lengths, strict=True)
            if length
        ],
        scheduled=scheduled,
        due=due,
        dead_letters=dead_letters,
        lock_owner=state.get("lock_owner") if is_locked else None,
        weights=weights,
        weight_overrides=overrides,
    )


def get_subqueues(store: Store, queue: str) -> list[JobList]:
    """Return the non-empty lists of the indexed subqueues in all priorities of a queue."""
    # A dict, because ZSCAN may return a member twice.
    finish_times = {
        (priority, SubqueueId.parse(member.decode(errors="replace"))): float(score)
        for priority in ALL_PRIORITIES
        for member, score in scan_items(store, "ZSCAN", store.keys.subqueues(queue, priority))
    }
    throttled = [(priority, subqueue) for priority, subqueue in finish_times if subqueue.limit]
    unblocked = execute_batched(
        store,
        [
            ("ZSCORE", store.keys.unblocked(queue, priority, subqueue.tenant), subqueue.encode())
            for priority, subqueue in throttled
        ],
    )
    unblocked_at = dict.fromkeys(finish_times, math.inf)
    for (priority, subqueue), score in zip(throttled, unblocked, strict=True):
        if score is not None:  # An unblocked subqueue is served in its tenant's turn.
            unblocked_at[priority, subqueue] = float(score)
            finish_times[priority, subqueue] = finish_times.get(
                (priority, SubqueueId(subqueue.tenant)), math.inf
            )
    lists = [
        JobList(
            build_key(queue, priority, subqueue),
            priority,
            0,
            True,
            *subqueue,
            finish_time,
            is_due,
            unblocked_at[priority, subqueue],
        )
        for (priority, subqueue), finish_time in finish_times.items()
        for build_key, is_due in ((store.keys.due, True), (store.keys.jobs, False))
    ]
    lengths = execute_batched(store, [("LLEN", job_list.key) for job_list in lists])
    return [
        job_list._replace(length=length)
        for job_list, length in zip(lists, lengths, strict=True)
        if length
    ]


def get_limits(
    store: Store, limit_ids: Sequence[LimitId], options: QueueOptions | None = None
) -> dict[LimitId, LimitRecord]:
    """Return the state of limits, as ``get_state`` in ``lua/lib/limits.lua`` computes it.

    Unlike that function, this one does not reset a next start that is too far ahead.

    Args:
        store: The broker connection.
        limit_ids: Task limits, or the queue and tenant limits of one queue.
        options: That queue's options, which supply the rules that are not overridden.
    """
    fields = ("concurrency", "interval_ms", "burst", "workers", "next_start", "paused_until")
    replies = execute_batched(
        store, [("HMGET", store.keys.limit(limit_id), *fields) for limit_id in limit_ids]
    )
    records = {}
    for limit_id, reply in zip(limit_ids, replies, strict=True):
        concurrency, interval_ms, burst, workers, next_start, paused_until = (
            None if value is None else float(value) for value in reply
        )
        if options and concurrency is None and interval_ms is None:
            concurrency, interval_ms, burst = _get_configured_rule(limit_id, options) or LimitRule()
        if options and options.ordered and limit_id.scope == "tenant" and limit_id.name:
            concurrency = 1 if concurrency is None else min(concurrency, 1)
        rule = LimitRule(
            concurrency=None if concurrency is None else int(concurrency),
            interval_ms=(interval_ms or 0) / (workers or 1),  # Celery's rate_limit is per worker.
            burst=int(burst or 1),
        )
        available_at_ms = (next_start or 0) - rule.interval_ms * (rule.burst - 1)
        records[limit_id] = LimitRecord(rule, available_at_ms, int(paused_until or 0))
    return records


def _get_configured_rule(limit_id: LimitId, options: QueueOptions) -> LimitRule | None:
    """Return the rule that a queue's options give the queue or one of its tenants."""
    if limit_id.name is None:
        return options.queue_limit
    default = options.tenant_default_override or options.tenant_default_limit
    return options.tenant_limits.get(limit_id.name, default)


def _read_pairs(store: Store, *command: Argument) -> list[tuple[bytes, bytes]]:
    """Run a command whose reply alternates between names and values, and return the pairs."""
    flat = store.connection.execute(*command)
    return list(zip(flat[::2], flat[1::2], strict=True))
