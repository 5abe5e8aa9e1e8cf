"""Check the settings of the Redis server, and the stock workers that share it."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

from celery import Celery
from kombu.exceptions import KombuError

from celery_strategies.broker.constants import FALLBACK_FAILED_BYTES
from celery_strategies.broker.operations import queries
from celery_strategies.broker.store import Store
from celery_strategies.errors import truncate_line
from celery_strategies.worker.checks.registry import Finding, register

#: Returns the queues of each stock worker.
type Poll = Callable[[], Mapping[str, set[str]]]
#: Seconds to wait for the workers' replies.
POLL_TIMEOUT = 1
#: What a full server does under each kind of eviction policy.
EVICTIONS = {
    "allkeys": "evicts jobs",
    "volatile": "keeps its jobs, but forgets rates, back-offs, unique keys, and any results and chords",
}
#: Goes with each advice to end eviction.
CACHE_CAUTION = "If this Redis is also a cache, move the cache first, or it will fill Redis"
#: Without that condition, the kernel could kill a Redis that now only refuses writes.
MORE_MEMORY_HINT = "raise maxmemory if the server has spare RAM"
OUT_OF_MEMORY = Finding(
    "memory",
    "Redis is out of memory and refuses new jobs",
    f"{MORE_MEMORY_HINT}, or delete results or a backlog that nobody needs",
)
DISK_ERROR = Finding("disk", "Redis cannot write to disk", "free disk space; see the Redis log")


@register("server")
def check_server(store: Store) -> Iterator[Finding]:
    """Check the server's role, eviction policy, disk and memory."""
    if not (info := store.get_server_info()):
        message = "cannot check the role, eviction policy, disk and connections, because Redis refuses INFO"
        hint = (
            "allow INFO, or make sure that maxmemory-policy is noeviction, and set the memory for failed jobs "
            "with `celery strategies retention --megabytes N`"
        )
        yield Finding.warning("server", message, hint)
        return
    if info.get("role") == "slave":
        primary = f"{info.get('master_host')}:{info.get('master_port')}"
        yield Finding("replica", "this Redis is a replica", f"use its primary, {primary}")
    # Kvrocks keeps its data on disk, and has no policy.
    policy = info.get("maxmemory_policy", "noeviction" if "kvrocks_version" in info else "unknown")
    if policy != "noeviction":
        eviction = EVICTIONS.get(policy.partition("-")[0], "may evict jobs")
        message = f"maxmemory-policy is {policy}: a full Redis {eviction}"
        loses_jobs = info.get("maxmemory") != "0" and policy.startswith("allkeys")
        if loses_jobs and (evicted := int(info.get("evicted_keys", 0))):
            message += f". Its count of evicted keys is {evicted:,}, so jobs may already be lost"
        hint = f"set it to noeviction. {CACHE_CAUTION}"
        yield Finding("eviction", message, hint, is_error=loses_jobs)
    if "err" in (info.get("rdb_last_bgsave_status"), info.get("aof_last_write_status")):
        yield DISK_ERROR
    if get_memory_share(info) > 1:
        yield OUT_OF_MEMORY


def get_memory_share(info: Mapping[str, str]) -> float:
    """Return which share of ``maxmemory`` a server uses, or 0 if it has no limit."""
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    return used / (int(info.get("maxmemory", 0)) or math.inf)


@register("server")
def check_failed_budget(store: Store) -> Iterator[Finding]:
    """Warn if the budget of failed jobs cannot follow the server's size, until an operator has set it."""
    info = store.get_server_info("memory")
    if "used_memory" not in info:  # The server refuses INFO altogether, or keeps its data on disk.
        return
    if queries.get_maxmemory_in_scripts(store) is not None:
        return
    if queries.get_retention(store).max_bytes is None:
        reason = "refuses INFO in scripts" if "maxmemory" in info else "hides its maxmemory"
        message = (
            f"Redis {reason}, so failed jobs get {FALLBACK_FAILED_BYTES / 10**6:g} MB whatever its size, "
            "and workers cannot tell when it is nearly full"
        )
        hint = (
            "give them about a tenth of your plan with `celery strategies retention --megabytes N`"
        )
        yield Finding.warning("server", message, hint)


@register("server")
def check_persistence(store: Store) -> Iterator[Finding]:
    """Warn about a server with neither an append-only file nor a replica. Many hosts offer only the latter."""
    info = store.get_server_info()
    if info.get("aof_enabled") == "0" and info.get("connected_slaves", "0") == "0":
        message = "Redis has appendonly no: a crash loses all jobs since its last snapshot"
        hint = (
            "set appendonly to yes with CONFIG SET, and only then in redis.conf. "
            "After a change of the file alone, Redis would restart without its data"
        )
        yield Finding.warning("persistence", message, hint)


def poll_stock_workers(app: Celery, own_workers: Collection[str] = ()) -> dict[str, set[str]]:
    """Return the queues of each stock worker that answers remote control. This takes a second or two.

    Stock workers leave no record in Redis, so they must be asked. *own_workers* are known not to be among them.
    """
    if not app.conf.worker_enable_remote_control:
        return {}
    with app.connection_for_write() as connection:
        mailbox: Any = app.control.mailbox(connection)
        mailbox.producer_pool = None  # The pool would keep a connection open.
        errors: Any = (KombuError, *connection.connection_errors, *connection.channel_errors)
        try:
            replies = mailbox.multi_call("active_queues", timeout=POLL_TIMEOUT)
            queues = {
                name: reply[name] for reply in replies for name in reply if name not in own_workers
            }
            stats = mailbox.call(list(queues), "stats", timeout=POLL_TIMEOUT) if queues else []
        except errors:
            return {}  # Other checks report a server that is full or unreachable.
    return {
        name: {queue["name"] for queue in queues[name] or ()}
        for reply in stats
        for name in reply
        if "pool" in reply[name] and "strategies" not in reply[name]
    }


@register("stock")
def check_stock_workers(queues: Collection[str], poll: Poll) -> Iterator[Finding]:
    """Name the stock workers that consume the same queues as ours. They block on the list, and so are served first."""
    stock = poll() if queues else {}
    for queue in queues:
        if names := ", ".join(sorted(name for name in stock if queue in stock[name])):
            message = (
                f"{queue} also has stock workers: {truncate_line(names)}. They get each new job first, so "
                "the others may run nothing. They ignore order and limits, and cannot see a backlog that is "
                "classified by tenant"
            )
            hint = f"give each queue one kind of worker: stop them, or take {queue} out of their -Q"
            yield Finding.warning("stock workers", message, hint, queue=queue)
