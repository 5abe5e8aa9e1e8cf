"""Check whether the Redis server and its permissions allow workers to run, and find keys that no index lists."""

from __future__ import annotations

import json
import uuid
from collections import defaultdict
from typing import NamedTuple

from celery_strategies.broker.batching import scan_keys
from celery_strategies.broker.models import QueueOptions, QueueSpec, SubqueueId, WorkerInfo
from celery_strategies.broker.operations.queries import get_subqueues
from celery_strategies.broker.operations.store import OperatorStore
from celery_strategies.broker.store import Store

PROBE_QUEUE = "strategies-doctor"


class ServerInfo(NamedTuple):
    """The parts of Redis's ``INFO`` that matter for a broker."""

    version: str
    #: ``host:port`` of the primary, if this server is a replica.
    replica_of: str | None
    eviction_policy: str
    has_memory_limit: bool
    is_full: bool
    #: Whether the last RDB save or AOF write failed.
    persistence_failed: bool
    #: Whether an append-only file or a replica outlasts a crash. Many hosted servers offer only the latter.
    is_durable: bool
    #: The open connections, and the most that the server accepts. That is 0 if it does not tell.
    clients: int
    max_clients: int

    def describe_eviction(self) -> str | None:
        """Return what the server does when it is full, or None if it evicts nothing."""
        if self.eviction_policy.startswith("allkeys"):
            return "evicts jobs"
        if self.eviction_policy.startswith("volatile"):
            return "keeps its jobs, but forgets rates, back-offs, unique keys, crash counts, and any results and chords"
        return None if self.eviction_policy == "noeviction" else "may evict jobs"


def get_server_info(store: Store) -> ServerInfo:
    """Return the server's version, role, eviction settings, persistence status and connections.

    Raises:
        ResponseError: The server refuses ``INFO``.
    """
    lines = store.connection.execute("INFO").decode().splitlines()
    info = dict(line.split(":", 1) for line in lines if ":" in line)
    primary = f"{info.get('master_host')}:{info.get('master_port')}"
    statuses = (info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status"))
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    return ServerInfo(
        version=info["redis_version"],
        replica_of=primary if info.get("role") == "slave" else None,
        eviction_policy=info.get("maxmemory_policy", "unknown"),
        has_memory_limit=info.get("maxmemory") != "0",
        is_full=0 < int(info.get("maxmemory", 0)) < used,
        persistence_failed="err" in statuses,
        is_durable=info.get("aof_enabled") != "0" or info.get("connected_slaves", "0") != "0",
        clients=int(info.get("connected_clients", 0)),
        max_clients=int(info.get("maxclients", 0)),
    )


def requires_full_coverage(store: Store) -> bool | None:
    """Return whether a cluster stops when one shard is down. None if ``CONFIG`` is refused, as managed services do."""
    [reply] = store.connection.pipeline(("CONFIG", "GET", "cluster-require-full-coverage"))
    return b"yes" in reply if isinstance(reply, list) else None


def probe_writes(store: Store) -> None:
    """Send a write that changes nothing.

    Raises:
        ResponseError: Redis refuses writes.
    """
    store.connection.execute("ZREM", store.keys.workers, "")


def probe_worker_commands(store: OperatorStore) -> None:
    """Run a worker's operations on a temporary queue, then delete its keys.

    Raises:
        ResponseError: Redis refused a command, for example because of an ACL or a lack of memory.
    """
    worker_id, keys, execute = (
        f"doctor-{uuid.uuid4().hex[:8]}",
        store.keys,
        store.connection.execute,
    )
    store.functions = None  # Workers must be able to fall back to scripts, and a check must leave no library behind.
    store.heartbeat(worker_id, WorkerInfo(worker_id))
    store.set_queue_options(
        PROBE_QUEUE, QueueOptions(tenant_header="tenant", weight_header="weight")
    )
    execute("LPUSH", keys.kombu_list(PROBE_QUEUE), json.dumps({"headers": {"tenant": "a"}}))
    if reservation := store.fetch(worker_id, 0, [QueueSpec(PROBE_QUEUE)], "max_len"):
        store.schedule(reservation.tag, 0)
    store.promote_scheduled([PROBE_QUEUE])
    store.purge(PROBE_QUEUE)
    store.unregister(worker_id)
    execute("PUBLISH", keys.kombu_list(PROBE_QUEUE), "")  # Events and remote control use Pub/Sub.
    execute("HDEL", keys.queues, PROBE_QUEUE)
    execute("DEL", keys.state(PROBE_QUEUE), keys.marker(PROBE_QUEUE))


def probe_client_tracking(store: Store) -> None:
    """Check that the server has ``HELLO``, for RESP3, and the commands with which idle workers wait.

    Raises:
        ResponseError: The server or a proxy refuses one of them.
    """
    store.connection.execute("HELLO")
    store.connection.execute("CLIENT", "TRACKING", "ON")
    store.connection.execute("CLIENT", "TRACKING", "OFF")
    store.connection.execute("BZPOPMIN", store.keys.nothing, 0.01)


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
