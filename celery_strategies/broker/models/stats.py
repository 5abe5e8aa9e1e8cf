"""The *stats entry*, which tells the script that ends an attempt what to count. See ``lua/base/_stats.lua``."""

from __future__ import annotations

import math
from bisect import bisect_left
from typing import Literal

from celery_strategies.broker.constants import MAX_TASK_NAME_BYTES
from celery_strategies.utils import encode_prefix

#: The upper bounds of the buckets of a histogram, in seconds: ten for each power of ten, from 1 ms to 92 days. Each is
#: at most a third above the one before. Redis stores their indexes, so they must not change.
_DIGITS = (1, 1.2, 1.5, 2, 2.5, 3, 4, 5, 6, 8)
BOUNDS = (*(float(f"{digits}e{power}") for power in range(-3, 7) for digits in _DIGITS), math.inf)

# Not a `type` statement, in which get_args() would find nothing.
OutcomeKind = Literal["succeeded", "ignored", "expected", "failed", "retried", "backoff"]


def encode_stats_entry(counter: str, task: str, run_time: float | None = None) -> bytes:
    """Return the entry that adds 1 to a counter of a task, and the seconds of an attempt to its run times."""
    name = encode_prefix(task, MAX_TASK_NAME_BYTES)
    if run_time is None:
        return b"0 %b::%b" % (counter.encode(), name)
    microseconds = int(run_time * 1e6) if run_time > 0 else 0
    return b"%d %b:%d:%b" % (microseconds, counter.encode(), bisect_left(BOUNDS, run_time), name)


def parse_stats_entry(entry: bytes) -> tuple[str, float]:
    """Return the counter of an entry and its run time in seconds. The entry may end after its counter."""
    microseconds, counter = entry.partition(b":")[0].split(b" ")
    return counter.decode(), int(microseconds) / 1e6
