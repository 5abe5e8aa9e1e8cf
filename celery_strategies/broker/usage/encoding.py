"""The stored form of usage, in Redis and in the dashboard's history file. This module does no I/O.

Values are compressed JSON, because most of their bytes are names that recur in every interval.
"""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from celery_strategies.broker.constants import MAX_USAGE_NAMES
from celery_strategies.broker.usage.models import Usage, UsageByTenant


def encode_report(report: UsageByTenant) -> bytes:
    """Return a report with only its heaviest tenants by name. Of its period, only the length is kept."""
    heaviest = report.keep_heaviest(MAX_USAGE_NAMES)
    return compress([report.end_ms - report.start_ms, *dump_period(heaviest, digits=6)])


def decode_report(end_ms: int, encoded: bytes) -> UsageByTenant:
    """Reverse :func:`encode_report`, for a report that Redis has received at *end_ms*."""
    length_ms, tenants, others = decompress(encoded)
    return load_period(end_ms - max(0, length_ms), end_ms, tenants, others)


def encode_interval(interval: UsageByTenant) -> bytes:
    """Return an interval with its times and all its tenants."""
    return compress([interval.start_ms, interval.end_ms, *dump_period(interval)])


def decode_interval(encoded: bytes) -> UsageByTenant:
    """Reverse :func:`encode_interval`."""
    return load_period(*decompress(encoded))


def dump_period(usage: UsageByTenant, digits: int = 3) -> list[Any]:
    """Return the tenants and the others of a period, without its times."""
    return [dump_tenants(usage.tenants, digits), dump_usage(usage.others, digits)]


def load_period(start_ms: int, end_ms: int, tenants: Any, others: Any) -> UsageByTenant:
    """Reverse :func:`dump_period`."""
    return UsageByTenant(start_ms, end_ms, load_tenants(tenants), load_usage(others))


def dump_tenants(tenants: Mapping[str | None, Usage], digits: int | None = None) -> list[Any]:
    """Return one row for each tenant, with the name first."""
    return [[name, *dump_usage(usage, digits)] for name, usage in tenants.items()]


def load_tenants(rows: Iterable[Any]) -> dict[str | None, Usage]:
    """Reverse :func:`dump_tenants`."""
    return {name: load_usage(values) for name, *values in rows}


def dump_usage(usage: Usage, digits: int | None = None) -> list[float]:
    """Return the figures, with seconds rounded to *digits*, then the first wait bucket and the counts from there on."""
    seconds = [usage.slot_seconds, usage.wait_total]
    if digits is not None:
        seconds = [round(each, digits) for each in seconds]
    buckets = usage.wait_buckets
    first, last = min(buckets, default=0), max(buckets, default=-1)
    counts = [buckets.get(index, 0) for index in range(first, last + 1)]
    return [*seconds, usage.starts, usage.failures, first, *counts]


def load_usage(values: Iterable[Any]) -> Usage:
    """Reverse :func:`dump_usage`."""
    slot_seconds, wait_total, starts, failures, first, *counts = values
    buckets = Counter({index: count for index, count in enumerate(counts, first) if count})
    return Usage(slot_seconds, starts, failures, wait_total, buckets)


def compress(value: object) -> bytes:
    """Return a value as compressed JSON."""
    return zlib.compress(json.dumps(value, separators=(",", ":")).encode(), level=3)


def decompress(encoded: bytes) -> Any:
    """Reverse :func:`compress`."""
    return json.loads(zlib.decompress(encoded))
