"""Read and write the statistics in Redis.

A worker reads a queue's totals and current buckets, adds its report, and writes them back unless another worker has
done so meanwhile. The scripts' latest counts join that report. Until then, a reader adds them by itself.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, TypeVar

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.connection import Argument, Command
from celery_strategies.broker.constants import (
    COUNTED_AT_FIELD,
    MAX_USAGE_NAMES,
    OTHER_TENANTS_FIELD,
)
from celery_strategies.broker.store import Store
from celery_strategies.stats.buckets import RESOLUTIONS, Bucket, Resolution, Totals
from celery_strategies.stats.keys import TEMPLATES
from celery_strategies.stats.models import Stats, Usage, UsageByTenant, UsageCounters

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: The buckets of all queues together may take this share of ``maxmemory``, or else this many bytes.
MEMORY_SHARE, MIN_MEMORY = 0.04, 1_000_000
#: About how many bytes a tenant takes in a bucket.
TENANT_BYTES = 80


def get_usage(
    store: Store, queue: str, now: float, period: float
) -> tuple[UsageCounters, list[UsageByTenant]]:
    """Read a queue's counters, and the intervals that overlap the last *period* seconds, oldest first.

    No interval begins before the queue's first report, or ends after *now*.
    """
    resolution, key = Resolution.select(period), _get_key(store, "usage", queue)
    starts = resolution.list_starts(now - period, now)
    # A report between these reads would make a counter jump and go back. The last read detects that. A transaction or
    # a script would be simpler, but a full Redis refuses the first, and a user who may only read the second.
    commands: list[Command] = [
        ("HMGET", key, "version", "totals"),
        ("MGET", *(_get_bucket_key(store, queue, resolution, start) for start in starts)),
        *(("HGETALL", each) for each in store.keys.stats(queue)),
        ("HGET", key, "version"),
    ]
    while True:
        (version, encoded), values, *counts, latest_version = execute_batched(store, commands)
        if version == latest_version:
            break

    totals, counted = _decode(queue, Totals.decode, encoded), _decode(queue, _parse_counts, counts)
    # Not with the latest failures: a report may yet name their tenant, and this counter would then decrease.
    others = Usage.add_up([totals.others])
    if counted.end:
        totals.add(counted)
    first = math.inf if totals.created_at is None else min(now, totals.created_at)
    intervals = []
    for start, value in zip(starts, values, strict=True):
        if (end := start + resolution.interval) > first:
            bucket = _decode(queue, Bucket.decode, value)
            bucket.add_part(counted, start, end)
            intervals.append(bucket.get_usage(max(start, first), min(now, end)))
    tenants = totals.get_usage(0, 0).tenants
    return UsageCounters(totals.total, tenants, others, totals.tasks), intervals


def find_queues_with_counts(store: Store, queues: Sequence[str]) -> list[str]:
    """Return those of some queues for which the scripts have counted something since the last report."""
    found = execute_batched(store, [("EXISTS", *store.keys.stats(each)) for each in queues])
    return [queue for queue, exists in zip(queues, found, strict=True) if exists]


def send_report(
    store: Store, worker_id: str, number: int, queue: str, report: UsageByTenant
) -> Generator[None, None, bool]:
    """Add a worker's report, which ends now, and the scripts' counts to a queue's statistics.

    Redis ignores a report unless its *number* is higher than the worker's last. The work can take 20 ms, for which a
    wakeup must not wait, so this yields after each bucket.

    Returns:
        False if another worker has written first. The caller must then try again.
    """
    now_ms, version, encoded, *counts = store.run_script("read_usage", queue)
    now, totals = now_ms / 1000, _decode(queue, Totals.decode, encoded)
    counted = _decode(queue, _parse_counts, counts)
    report = replace(report, start=now - report.seconds, end=now)
    # The buckets of the last report are written too, so that they shrink if they have ended.
    periods = (totals.updated_at,) * 2, (counted.start, counted.end), (report.start, now)
    changed = [
        (resolution, start)
        for resolution in RESOLUTIONS
        for start in resolution.list_starts(0, now)
        if any(start <= last and first < start + resolution.interval for first, last in periods)
    ]
    keys = [_get_bucket_key(store, queue, *each) for each in changed]
    values, buckets = store.connection.execute("MGET", *keys), list[Argument]()
    for (resolution, start), value in zip(changed, values, strict=True):
        bucket, end = _decode(queue, Bucket.decode, value), start + resolution.interval
        bucket.add_part(counted, start, end)
        bucket.add_part(report, start, end)
        if end <= now:
            fitting = _count_fitting_tenants(store) if len(bucket.tenants) > 1 else 1
            bucket.shrink(min(resolution.tenants, fitting), resolution.tasks)
        ttl = math.ceil(end + resolution.retention - now)
        buckets += f"{resolution.interval}:{start}", ttl, bucket.encode()
        yield
    if counted.end:
        totals.add(counted)
    totals.add(report)
    arguments = (version, totals.encode(), len(changed), len(counts[0]), *chain(buckets, *counts))
    return bool(store.run_script("write_usage", queue, worker_id, number, *arguments))


def _count_fitting_tenants(store: Store) -> int:
    """Return how many tenants each bucket of each queue has memory for, but at least one."""
    if (maxmemory := store.get_maxmemory()) == 0:
        return MAX_USAGE_NAMES
    queues = store.connection.execute("ZCARD", _get_key(store, "usage_queues")) or 1
    buckets = queues * sum(each.retention // each.interval for each in RESOLUTIONS)
    return max(1, int(max(MIN_MEMORY, MEMORY_SHARE * (maxmemory or 0)) / buckets / TENANT_BYTES))


def _parse_counts(hashes: list[list[bytes]] | None) -> UsageByTenant:
    """Return a report with what the scripts have counted in the two hashes of ``_stats.lua``."""
    outcomes, failures = (
        {key.decode(errors="replace"): int(n) for key, n in zip(flat[::2], flat[1::2], strict=True)}
        for flat in hashes or ([], [])
    )
    time, others = outcomes.pop(COUNTED_AT_FIELD, 0) / 1000, failures.pop(OTHER_TENANTS_FIELD, 0)
    tasks = defaultdict[str, Stats](Stats)
    for name, count in outcomes.items():
        counter, index, task = name.split(":", 2)
        if counter == "runtime":
            tasks[task].runtimes.total = count / 1e6
        else:
            tasks[task].add(Stats.load({counter: count}))
        if index:
            tasks[task].runtimes.buckets[int(index)] += count
    tenants = {name or None: Usage(failures=count) for name, count in sorted(failures.items())}
    return UsageByTenant(time, time, tenants, Usage(failures=others), dict(tasks))


def _decode(queue: str, decode: Callable[[Any], T], stored: object) -> T:
    """Decode a stored value. One that is damaged is logged, and treated as absent."""
    try:
        return decode(stored)
    except (zlib.error, AttributeError, TypeError, ValueError) as error:
        logger.warning("Ignoring invalid statistics of queue %s: %r", queue, error)
        return decode(None)


def _get_key(store: Store, name: str, *parameters: str) -> str:
    return store.keys.format(TEMPLATES[name], *parameters)


def _get_bucket_key(store: Store, queue: str, resolution: Resolution, start: int) -> str:
    return _get_key(store, "usage_bucket", queue, f"{resolution.interval}:{start}")
