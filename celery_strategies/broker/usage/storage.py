"""Keep usage in Redis.

A report is only appended to its queue's list, and its size is bounded, whatever the number of jobs and tenants.
After every ``REPORTS_PER_FOLD`` reports, the worker that has sent the last one *folds* the list into the ledger. A
reader adds the reports that are still in the list by itself.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, NamedTuple, TypeVar

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.connection import Command
from celery_strategies.broker.store import Store
from celery_strategies.broker.usage.encoding import decode_counts, decode_report
from celery_strategies.broker.usage.ledger import (
    DECODE_ERRORS,
    RESOLUTIONS,
    Counters,
    Resolution,
    Timeline,
    select_resolution,
)
from celery_strategies.broker.usage.models import UsageByTenant, UsageCounters

logger = logging.getLogger(__name__)

T = TypeVar("T")

#: The ledgers of all queues together may take this share of ``maxmemory``.
LEDGER_SHARE = 0.04
#: They may always take this much, also if the server does not report its ``maxmemory``.
MIN_LEDGER_BYTES = 1_000_000
#: A ledger of this size is stored without a look at the budget, since fewer names would hardly make it smaller.
SMALL_LEDGER_BYTES = 5000
#: How many tenants past intervals keep by name, in the order in which a ledger that is too large tries them.
FEWER_NAMES = (10, 5, 2, 0)


class StoredUsage(NamedTuple):
    """The usage of one queue."""

    counters: UsageCounters
    #: Oldest first. Empty if the queue has no usage at all.
    intervals: list[UsageByTenant]


class _Ledger(NamedTuple):
    """A stored ledger, and the reports that are not in it yet."""

    version: bytes | None
    counters: Counters
    timelines: list[Timeline]
    #: Oldest first. Each is decoded when it is reached, and is left out if it is damaged.
    reports: Iterator[UsageByTenant]
    #: The length of the list.
    report_count: int

    def add(self, report: UsageByTenant) -> None:
        """Count a report."""
        self.counters.add(report)
        for timeline in self.timelines:
            timeline.add(report)


def send_reports(
    store: Store, worker_id: str, number: int, reports: Mapping[str, bytes]
) -> list[str]:
    """Append a worker's reports to the lists of their queues.

    Args:
        store: The connection.
        worker_id: The sender, which need not be registered.
        number: Increases with each of the worker's calls, so that Redis can ignore one that is repeated.
        reports: By queue, from ``encode_report``. An empty one only moves the scripts' counts to the list.

    Returns:
        The queues for which the caller must call :func:`fold_reports`.
    """
    arguments = [each for queue, report in reports.items() for each in (queue.encode(), report)]
    queues = store.run_script("report_usage", worker_id, number, *arguments)
    return [queue.decode() for queue in queues]


def fold_reports(store: Store, queue: str) -> Iterator[None]:
    """Move a queue's reports into its ledger, unless another worker does so meanwhile.

    That can take 50 ms, for which a wakeup must not wait. So this yields after each report and each timeline.
    """
    ledger = _read_ledger(store, queue, RESOLUTIONS, with_pending=False)
    if not ledger.report_count:
        return
    yield
    for report in ledger.reports:
        ledger.add(report)
        yield
    now = int(store.connection.execute("TIME")[0])
    encoded: dict[str | int, bytes] = {"counters": ledger.counters.encode()}
    for timeline in ledger.timelines:
        encoded[timeline.resolution.interval] = timeline.encode(now)
        yield
    if sum(map(len, encoded.values())) > SMALL_LEDGER_BYTES:
        max_bytes = _get_allowance(store)
        for names in FEWER_NAMES:
            if sum(map(len, encoded.values())) <= max_bytes:
                break
            for timeline in ledger.timelines:
                timeline.limit_names(names, now)
                encoded[timeline.resolution.interval] = timeline.encode(now)
                yield
    fields = (each for pair in encoded.items() for each in pair)
    store.run_script("fold_usage", queue, ledger.version, ledger.report_count, *fields)


def _get_allowance(store: Store) -> float:
    """Return the bytes that the ledger of one queue may take."""
    maxmemory = store.get_maxmemory()
    if maxmemory == 0:
        return math.inf
    queue_count = store.connection.execute("ZCARD", store.keys.usage_queues)
    return max(MIN_LEDGER_BYTES, LEDGER_SHARE * (maxmemory or 0)) / (queue_count or 1)


def get_usage(store: Store, queue: str, now: float, period: float) -> StoredUsage:
    """Read a queue's counters, and the intervals that overlap the last *period* seconds.

    Raises:
        ValueError: The period is not positive, or is longer than a day.
    """
    ledger = _read_ledger(store, queue, [select_resolution(period)], with_pending=True)
    for report in ledger.reports:
        ledger.add(report)
    counters, [timeline] = ledger.counters, ledger.timelines
    if counters.created_at is None:
        return StoredUsage(counters.figures, [])
    intervals = timeline.get_intervals(now - period, now, counters.created_at)
    return StoredUsage(counters.figures, intervals)


def _read_ledger(
    store: Store, queue: str, resolutions: Sequence[Resolution], *, with_pending: bool
) -> _Ledger:
    """Read a ledger with some of its timelines, the list's reports, and optionally the latest counts."""
    ledger_key, reports_key, failures_key, stats_key = store.keys.usage(queue)
    names: list[str | int] = ["version", "counters", *(each.interval for each in resolutions)]
    # A fold or a report between the first four reads would make a counter jump and go back. The last two reads detect
    # that, and all are then repeated. A transaction would be simpler, but a full Redis refuses one.
    while True:
        commands: Sequence[Command] = (
            ("HMGET", ledger_key, *names),
            ("LRANGE", reports_key, 0, -1),
            ("HGETALL", stats_key),
            ("HGETALL", failures_key),
            ("LLEN", reports_key),
            ("HGET", ledger_key, "version"),
        )
        fields, entries, *pending, length, latest_version = execute_batched(store, commands)
        version, encoded_counters, *encoded_timelines = fields
        if (version, len(entries)) == (latest_version, length):
            break

    counters = _decode(ledger_key, Counters.decode, encoded_counters) or Counters()
    timelines = [
        _decode(ledger_key, partial(Timeline.decode, resolution), encoded) or Timeline(resolution)
        for resolution, encoded in zip(resolutions, encoded_timelines, strict=True)
    ]
    reports = chain.from_iterable(
        _decode(reports_key, _parse_entry, each) or () for each in entries
    )
    if with_pending and any(pending):
        hashes = [[each.decode(errors="replace") for each in flat] for flat in pending]
        reports = chain(reports, filter(None, [_decode(stats_key, decode_counts, hashes)]))
    return _Ledger(version, counters, timelines, reports, length)


def _decode(key: str, decode: Callable[[Any], T], encoded: object) -> T | None:
    """Decode a value of *key*. Return None if it is empty, or damaged, which is logged. The next fold drops it."""
    try:
        return decode(encoded) if encoded else None
    except DECODE_ERRORS as error:
        logger.warning("Ignoring invalid usage figures in the key %s: %r", key, error)
        return None


def _parse_entry(entry: bytes) -> list[UsageByTenant]:
    """Return the reports in an element of the list. See ``lua/fair_share/report_usage.lua``."""
    time_ms, counts, report = entry.split(b"\n", 2)
    reports = [decode_counts(json.loads(counts.decode(errors="replace")))] if counts else []
    return [*reports, decode_report(int(time_ms) / 1000, report)] if report else reports
