"""Multi-step operations for operators: deleting jobs, and finding keys that have lost their index entry."""

from __future__ import annotations

import time
from collections import defaultdict

from celery_strategies.broker.batching import scan_items, scan_keys
from celery_strategies.broker.browse import parse_envelope
from celery_strategies.broker.models import (
    ALL_PRIORITIES,
    QueueSpec,
    SubqueueId,
    parse_scheduled_entry,
)
from celery_strategies.broker.queries import get_subqueues
from celery_strategies.broker.store import Store

#: Seconds to wait while a worker is classifying the same queue.
CLASSIFY_RETRY_DELAY = 0.05


def purge_tenant(
    store: Store,
    queue: str,
    tenant: str,
    tenant_header: str,
    priorities: tuple[int, ...] = ALL_PRIORITIES,
) -> int:
    """Delete a tenant's queued and scheduled jobs, also from Kombu's lists of *priorities*. Return the count."""
    scheduled = store.keys.scheduled(queue)
    deleted = sum(
        store.connection.execute("ZREM", scheduled, entry)
        for entry, _ in list(scan_items(store, "ZSCAN", scheduled))
        if _parse_tenant(parse_scheduled_entry(entry), tenant_header) == tenant
    )
    # Kombu's lists mix all tenants, so their jobs must be classified first.
    while (moved := store.classify("admin", QueueSpec(queue, priorities))) != 0:
        if moved is None:
            time.sleep(CLASSIFY_RETRY_DELAY)
    limits = {
        subqueue.throttled_by
        for subqueue in get_subqueues(store, queue)
        if subqueue.tenant == tenant
    }
    return deleted + store.purge_subqueues(
        queue, [SubqueueId(tenant, limit) for limit in {None, *limits}]
    )


def delete_dead_letter(store: Store, queue: str, entry_id: str) -> bool:
    """Delete a dead letter. Return False if the stream has no such entry."""
    return bool(store.connection.execute("XDEL", store.keys.dead(queue), entry_id))


def find_unindexed_subqueues(store: Store) -> dict[str, list[tuple[int, SubqueueId]]]:
    """Return, for every queue that has subqueues, the (priority, subqueue) pairs that its index lacks."""
    existing = defaultdict[str, dict[str, tuple[int, SubqueueId]]](dict)
    for key in scan_keys(store, store.keys.jobs_pattern()):
        if parsed := store.keys.parse_jobs(key):
            queue, priority, subqueue = parsed
            existing[queue][key] = priority, subqueue
    for queue, by_key in existing.items():
        for indexed in get_subqueues(store, queue):
            by_key.pop(indexed.key, None)
    return {queue: list(by_key.values()) for queue, by_key in existing.items()}


def find_unregistered_workers(store: Store) -> set[str]:
    """Return the ids of workers that have a hash, but no entry in the worker registry."""
    registered = store.connection.execute("ZRANGE", store.keys.workers, 0, -1)
    existing = {store.keys.parse_worker(key) for key in scan_keys(store, store.keys.worker("*"))}
    return existing - {worker_id.decode() for worker_id in registered}


def register_as_expired(store: Store, worker_id: str) -> None:
    """Add a missing worker to the registry with an expired lease, so that live workers recover its jobs."""
    store.connection.execute("ZADD", store.keys.workers, "NX", 0, worker_id)


def _parse_tenant(message: bytes, header: str) -> str | None:
    """Return the tenant of a stored message, formatting numbers as the Lua scripts do."""
    headers = parse_envelope(message).get("headers")
    value = headers.get(header) if isinstance(headers, dict) else None
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return format(value, ".0f")
    return value if value and isinstance(value, str) else None
