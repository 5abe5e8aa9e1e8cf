"""Find keys that have lost their index entry."""

from __future__ import annotations

from collections import defaultdict

from celery_strategies.broker.batching import scan_keys
from celery_strategies.broker.models import SubqueueId
from celery_strategies.broker.operations.queries import get_subqueues
from celery_strategies.broker.store import Store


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
