"""The stored form of the statistics. This module does no I/O.

Values are compressed JSON, because most of their bytes are names that recur in every interval.
"""

from __future__ import annotations

import json
import zlib
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from celery_strategies.broker.constants import (
    COUNTED_AT_FIELD,
    MAX_TASK_NAME_BYTES,
    MAX_USAGE_NAMES,
    OTHER_TENANTS_FIELD,
)
from celery_strategies.broker.usage.models import (
    BOUNDS,
    COUNTERS,
    Histogram,
    OutcomeKind,
    Stats,
    Usage,
    UsageByTenant,
)


def encode_stats_entry(kind: OutcomeKind, task: str, runtime: float) -> bytes:
    """Return the entry that counts an attempt of *runtime* seconds. *task* is empty for a plain message."""
    microseconds = int(runtime * 1e6) if runtime > 0 else 0
    name = task.encode(errors="replace")[:MAX_TASK_NAME_BYTES]
    return b"%d %b:%d:%b" % (microseconds, kind.encode(), bisect_left(BOUNDS, runtime), name)


def encode_yield_entry(task: str) -> bytes:
    """Return the entry that counts a yield. The run time is counted with the job's last run."""
    return b"0 yielded::" + task.encode(errors="replace")[:MAX_TASK_NAME_BYTES]


def decode_counts(hashes: Iterable[Sequence[str]]) -> UsageByTenant:
    """Return a report with what the scripts have counted, from the two hashes of ``lua/core/_stats.lua``."""
    outcomes, failures = (
        dict(zip(flat[::2], map(int, flat[1::2]), strict=True)) for flat in map(list, hashes)
    )
    time, others = outcomes.pop(COUNTED_AT_FIELD, 0) / 1000, failures.pop(OTHER_TENANTS_FIELD, 0)
    tasks = defaultdict[str, Stats](Stats)
    for name, count in outcomes.items():
        kind, bucket, task = name.split(":", 2)
        if kind == "runtime":
            tasks[task].runtimes.total = count / 1e6
        elif kind in COUNTERS:
            setattr(tasks[task], kind, getattr(tasks[task], kind) + count)
            if bucket:
                tasks[task].runtimes.buckets[int(bucket)] += count
    tenants = {name or None: Usage(failures=count) for name, count in sorted(failures.items())}
    return UsageByTenant(time, time, tenants, Usage(failures=others), dict(tasks))


def encode_report(report: UsageByTenant) -> bytes:
    """Return a report with only its heaviest tenants by name. Of its period, only the length is kept."""
    heaviest = report.keep_heaviest(MAX_USAGE_NAMES)
    return compress([report.seconds, *dump_period(heaviest, digits=6)])


def decode_report(end: float, encoded: bytes) -> UsageByTenant:
    """Reverse :func:`encode_report`, for a report that Redis has received at *end*."""
    length, *figures = decompress(encoded)
    return load_period(end - max(0, length), end, *figures)


def dump_period(usage: UsageByTenant, digits: int | None = 3) -> list[Any]:
    """Return the tenants, the others and the tasks of a period, without its times."""
    tenants = [[name, *dump_usage(each, digits)] for name, each in usage.tenants.items()]
    tasks = [
        [
            name,
            [getattr(each, kind) for kind in COUNTERS],
            *_dump_histogram(each.runtimes, digits and 6),
        ]
        for name, each in usage.tasks.items()
    ]
    return [tenants, dump_usage(usage.others, digits), tasks]


def load_period(start: float, end: float, tenants: Any, others: Any, tasks: Any) -> UsageByTenant:
    """Reverse :func:`dump_period`."""
    by_tenant = {name: load_usage(values) for name, *values in tenants}
    by_task = {
        name: Stats(**dict(zip(COUNTERS, counts, strict=True)), runtimes=_load_histogram(*runtimes))
        for name, counts, *runtimes in tasks
    }
    return UsageByTenant(start, end, by_tenant, load_usage(others), by_task)


def dump_usage(usage: Usage, digits: int | None = None) -> list[float]:
    """Return the figures, with seconds rounded to *digits*."""
    seconds = round(usage.slot_seconds, digits) if digits else usage.slot_seconds
    return [seconds, usage.starts, usage.failures, *_dump_histogram(usage.waits, digits)]


def load_usage(values: Iterable[Any]) -> Usage:
    """Reverse :func:`dump_usage`."""
    slot_seconds, starts, failures, *waits = values
    return Usage(slot_seconds, starts, failures, _load_histogram(*waits))


def _dump_histogram(histogram: Histogram, digits: int | None) -> list[float]:
    """Return the sum, the first bucket, and the counts from there on."""
    total, buckets = histogram.total, histogram.buckets
    first, last = min(buckets, default=0), max(buckets, default=-1)
    counts = [buckets.get(index, 0) for index in range(first, last + 1)]
    return [round(total, digits) if digits else total, first, *counts]


def _load_histogram(total: float, first: int, *counts: int) -> Histogram:
    """Reverse :func:`_dump_histogram`."""
    return Histogram(total, Counter({i: count for i, count in enumerate(counts, first) if count}))


def compress(value: object) -> bytes:
    """Return a value as compressed JSON."""
    return zlib.compress(json.dumps(value, separators=(",", ":")).encode(), level=3)


def decompress(encoded: bytes) -> Any:
    """Reverse :func:`compress`."""
    return json.loads(zlib.decompress(encoded))
