"""The counters of how jobs have ended, by queue and task.

A slot sends a job's stats entry with its ack, so counting needs no call of its own. A queue's hash has a field
``<kind>:<run time bucket>:<task>`` for each count, and ``runtime::<task>`` for the total run time in microseconds.
Workers copy the hash every ``BASELINE_INTERVAL_MS``, and recent figures are the difference from such a baseline.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, TypeAlias, get_args

from celery_strategies.broker.batching import execute_batched
from celery_strategies.broker.constants import (
    BASELINE_INTERVAL_MS,
    MAX_TASK_NAME_BYTES,
    WINDOW_MS,
)
from celery_strategies.broker.store import Store

#: The upper bounds of the run time buckets, in seconds.
RUNTIME_BOUNDS = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30),
    *(60, 120, 300, 600, 1800, 3600, math.inf),
)

OutcomeKind: TypeAlias = Literal["succeeded", "expected", "failed", "retried", "backoff"]
#: The attributes of ``Stats`` that count something.
COUNTERS: tuple[str, ...] = (*get_args(OutcomeKind), "merged", "yielded")


def encode_stats_entry(kind: OutcomeKind, task: str, runtime: float) -> bytes:
    """Return the entry that counts an attempt of *runtime* seconds. *task* is empty for a plain message."""
    microseconds = int(runtime * 1e6) if runtime > 0 else 0
    name = task.encode(errors="replace")[:MAX_TASK_NAME_BYTES]
    return b"%d %b:%d:%b" % (
        microseconds,
        kind.encode(),
        bisect_left(RUNTIME_BOUNDS, runtime),
        name,
    )


def encode_yield_entry(task: str) -> bytes:
    """Return the entry that counts a yield. The run time is counted with the job's last run."""
    return b"0 yielded::" + task.encode(errors="replace")[:MAX_TASK_NAME_BYTES]


@dataclass
class Stats:
    """How some attempts have ended. A job that is retried twice and then succeeds makes three attempts.

    Attributes:
        succeeded: Attempts that returned, or raised ``Ignore``.
        expected: Attempts that raised an exception which the task lists in ``throws``.
        failed: Other attempts after which the job was not retried, and jobs that no worker could run.
        retried: Attempts that published a retry.
        backoff: Attempts that raised ``Backoff``, and were put back.
        merged: Calls of unique or debounced tasks for which an earlier job stands. These are not attempts.
        yielded: How often jobs gave up their slot at a checkpoint, to resume later. These are not attempts.
        runtime_total: The sum of the measured run times, in seconds.
        runtime_buckets: The number of measured attempts, by their index in ``RUNTIME_BOUNDS``. The attempts of a
            worker that has died are not measured.
    """

    succeeded: int = 0
    expected: int = 0
    failed: int = 0
    retried: int = 0
    backoff: int = 0
    merged: int = 0
    yielded: int = 0
    runtime_total: float = 0
    runtime_buckets: Counter[int] = field(default_factory=Counter)

    @classmethod
    def add_up(cls, parts: Iterable[Stats]) -> Stats:
        """Return the total of several counts."""
        total = cls()
        for part in parts:
            total.succeeded += part.succeeded
            total.expected += part.expected
            total.failed += part.failed
            total.retried += part.retried
            total.backoff += part.backoff
            total.merged += part.merged
            total.yielded += part.yielded
            total.runtime_total += part.runtime_total
            total.runtime_buckets.update(part.runtime_buckets)
        return total

    @property
    def attempts(self) -> int:
        """The number of attempts that have ended."""
        return self.finished + self.retried + self.backoff

    @property
    def finished(self) -> int:
        """The number of attempts with which a job has ended."""
        return self.succeeded + self.expected + self.failed

    @property
    def failure_rate(self) -> float | None:
        """The failed jobs as a fraction of those that have ended. None if none has."""
        return self.failed / self.finished if self.finished else None

    @property
    def mean_runtime(self) -> float | None:
        """In seconds. None if no attempt was measured."""
        measured = self.runtime_buckets.total()
        return self.runtime_total / measured if measured else None

    @property
    def p95_runtime(self) -> float | None:
        """The lowest of ``RUNTIME_BOUNDS`` within which 95 % of the attempts ended. None if none was measured."""
        remaining = 0.95 * self.runtime_buckets.total()
        for bucket, count in sorted(self.runtime_buckets.items()):
            remaining -= count
            if remaining <= 0:
                return RUNTIME_BOUNDS[bucket]
        return None


class StatsRecord(NamedTuple):
    """The counters of one queue, by task. The task of a job that no worker could run is an empty string."""

    #: Since the counters were created. They expire a week after the queue's last worker has left.
    totals: dict[str, Stats]
    #: Of the last ``window_seconds``.
    recent: dict[str, Stats]
    #: About five minutes, or less after the queue's first worker has started. None if no worker was there.
    window_seconds: float | None


def get_stats(store: Store, queue: str, now_ms: int) -> StatsRecord:
    """Read the counters of a queue."""
    last = now_ms // BASELINE_INTERVAL_MS
    numbers = range(last - WINDOW_MS // BASELINE_INTERVAL_MS, last + 1)
    keys = [store.keys.stats(queue, number) for number in numbers]
    times = execute_batched(store, [("HGET", key, "at") for key in keys])
    oldest = next((key for key, time in zip(keys, times, strict=True) if time), None)
    before = _read_counters(store, oldest) if oldest else {}
    totals = _read_counters(store, store.keys.stats(queue))
    if "at" not in before:
        return StatsRecord(_group_by_task(totals), {}, None)
    recent = {name: count - before.get(name, 0) for name, count in totals.items()}
    window_seconds = max(1, (now_ms - before["at"]) / 1000)
    return StatsRecord(_group_by_task(totals), _group_by_task(recent), window_seconds)


def _read_counters(store: Store, key: str) -> dict[str, int]:
    """Return the fields of a hash that are counters."""
    return {
        name.decode(errors="replace"): int(value)
        for name, value in store.scan_items("HSCAN", key)
        if value.isdigit()
    }


def _group_by_task(counters: Mapping[str, int]) -> dict[str, Stats]:
    """Convert the positive fields of a hash of counters."""
    by_task = defaultdict[str, Stats](Stats)
    for name, count in counters.items():
        if count <= 0 or name.count(":") < 2:
            continue
        kind, bucket, task = name.split(":", 2)
        stats = by_task[task]
        if kind == "runtime":
            stats.runtime_total = count / 1e6
        elif kind in COUNTERS:
            setattr(stats, kind, getattr(stats, kind) + count)
            if bucket:
                stats.runtime_buckets[int(bucket)] += count
    return dict(by_task)
