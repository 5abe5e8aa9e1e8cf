"""A queue's ledger: the sum of all workers' reports, in bounded memory. This module does no I/O.

The ledger has counters, which cover all time, and three timelines of intervals, which cover the last day.

Both keep only the heaviest tenants by name. They find those with the *frequent items* summary of Misra and Gries, in
the mergeable form of Agarwal et al., "Mergeable Summaries" (2012). Simply keeping the tenants that have used the most
would not do: one second of a new tenant's flood is less than an hour of any other tenant, so it would never get in.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TypeAlias

from celery_strategies.broker.constants import MAX_USAGE_NAMES
from celery_strategies.broker.usage.encoding import (
    compress,
    decompress,
    dump_period,
    dump_usage,
    load_period,
    load_usage,
)
from celery_strategies.broker.usage.models import (
    MAX_PERIOD,
    OTHER_TASKS,
    Stats,
    Usage,
    UsageByTenant,
    UsageCounters,
    add_up_tasks,
)

#: How many tenants of a queue have counters of their own.
MAX_COUNTED_TENANTS = 20
#: The seconds after which a slot-second counts half in the choice of those tenants.
HALF_LIFE = 300

# A tenant takes the counters of another only if its score passes all of the next three thresholds. Otherwise 100,000
# similar tenants would each get a short-lived time series.

#: As a multiple of the other tenant's score.
MIN_LEAD = 2
#: As a fraction of the queue's recent slot-seconds.
MIN_SHARE = 0.02
MIN_SLOT_SECONDS = 1

#: The summary of Misra and Gries. A tenant's *score* is an estimate of its slot-seconds. With 50 names, it is too low
#: by at most 1/51 of all slot-seconds, so a tenant that has used more than that always has a score.
Scores: TypeAlias = dict[str | None, float]
#: What the ``decode`` functions raise for damaged data.
DECODE_ERRORS = (zlib.error, ValueError, TypeError)


class Resolution(NamedTuple):
    """The shape of a timeline. Times are in seconds."""

    interval: int
    retention: int
    #: How many tenants and tasks an interval keeps by name once it has ended.
    names: int


#: Finest first.
RESOLUTIONS = (
    Resolution(60, 600, MAX_USAGE_NAMES),
    Resolution(600, 7200, 20),
    Resolution(3600, MAX_PERIOD, 20),
)


def select_resolution(period: float) -> Resolution:
    """Return the finest resolution that covers the last *period* seconds.

    Raises:
        ValueError: The period is not positive, or is longer than a day.
    """
    if not 0 < period <= MAX_PERIOD:
        raise ValueError(
            f"the period of usage must be more than 0 s and at most 24 h, not {period:g} s"
        )
    return next(each for each in RESOLUTIONS if period <= each.retention)


@dataclass
class Counters:
    """A queue's :class:`UsageCounters`, and what it takes to choose their tenants.

    The result depends only on the reports and their order, and encoding loses nothing. Readers who add the latest
    reports themselves therefore agree with the worker that later stores the sum, and see no counter decrease.
    """

    figures: UsageCounters = field(default_factory=UsageCounters)
    #: The scores, and the slot-seconds of all tenants. Both have decayed until ``updated_at``.
    scores: Scores = field(default_factory=dict)
    recent_total: float = 0
    updated_at: float = 0
    #: When the first report began. None before that.
    created_at: float | None = None

    def add(self, report: UsageByTenant) -> None:
        """Count a report. Its heavy tenants first get counters of their own."""
        if self.created_at is None:
            self.created_at = report.start
        decay = 0.5 ** (max(0, report.end - self.updated_at) / HALF_LIFE)
        decayed = {name: decay * score for name, score in self.scores.items()}
        self.scores = _add_scores(decayed, report.tenants)
        self.recent_total = decay * self.recent_total + report.total.slot_seconds
        self.updated_at = max(self.updated_at, report.end)

        figures = self.figures
        for name in report.tenants:
            if name not in figures.tenants:
                self._admit_if_heavy(name)
        for name, usage in report.tenants.items():
            figures.tenants.get(name, figures.others).add(usage)
        figures.others.add(report.others)
        figures.total.add(report.total)
        figures.tasks.update(add_up_tasks([figures.tasks, report.tasks]))

    def _admit_if_heavy(self, name: str | None) -> None:
        """Give a tenant counters if there is room, or if it is much heavier than the lightest tenant that has any."""
        counted, score = self.figures.tenants, self.scores.get(name, 0)
        if len(counted) >= MAX_COUNTED_TENANTS:
            if score < max(MIN_SHARE * self.recent_total, MIN_SLOT_SECONDS):
                return
            lightest = min(counted, key=lambda each: self.scores.get(each, 0))
            if score < MIN_LEAD * self.scores.get(lightest, 0):
                return
            del counted[lightest]
        counted[name] = Usage()

    def encode(self) -> bytes:
        """Return the form in which Redis stores the counters."""
        parts = UsageByTenant(0, 0, self.figures.tenants, self.figures.others, self.figures.tasks)
        figures = [dump_usage(self.figures.total), dump_period(parts, digits=None)]
        scores = list(self.scores.items())
        return compress([*figures, scores, self.recent_total, self.updated_at, self.created_at])

    @classmethod
    def decode(cls, encoded: bytes) -> Counters:
        """Reverse :meth:`encode`."""
        total, rows, scores, recent_total, updated_at, created_at = decompress(encoded)
        parts = load_period(0, 0, *rows)
        figures = UsageCounters(load_usage(total), parts.tenants, parts.others, parts.tasks)
        return cls(figures, dict(scores), recent_total, updated_at, created_at)


@dataclass
class Timeline:
    """A queue's usage in consecutive intervals of one length."""

    resolution: Resolution
    #: By their start. Intervals without usage are missing.
    intervals: dict[int, UsageByTenant] = field(default_factory=dict)
    #: For the intervals that may still grow.
    scores: dict[int, Scores] = field(default_factory=dict)
    #: The stored form of the intervals that had ended, until one is needed. A fold rarely needs any.
    ended_rows: dict[int, list[Any]] = field(default_factory=dict)

    def add(self, report: UsageByTenant) -> None:
        """Count a report in the interval in which it ends, except for the slot-seconds of earlier intervals.

        A report that an outage of Redis has delayed would otherwise show more slots in one minute than exist.
        """
        *earlier, last = self._list_starts(report.start, report.end)
        if not earlier:
            self._add_to_interval(last, report)
            return
        for start in (*earlier, last):
            end = min(report.end, start + self.resolution.interval)
            fraction = (end - max(start, report.start)) / (report.end - report.start)
            part = _take_part(report, fraction, has_counts=start == last)
            self._add_to_interval(start, part)

    def _list_starts(self, start: float, end: float) -> range:
        """Return the starts of the intervals that overlap a period, as far as they are kept at its end."""
        length = self.resolution.interval
        start = max(start, end - self.resolution.retention)
        return range(int(start // length) * length, int(end) + 1, length)

    def _add_to_interval(self, start: int, report: UsageByTenant) -> None:
        """Add a report to one interval, and move the tenants that no longer have a score to its ``others``."""
        interval = self.intervals[start] = self._get_interval(start)
        previous = self.scores.get(start) or _add_scores({}, interval.tenants)
        self.scores[start] = scores = _add_scores(previous, report.tenants)
        for name, usage in report.tenants.items():
            interval.tenants.setdefault(name, Usage()).add(usage)
        interval.others.add(report.others)
        interval.tasks.update(add_up_tasks([interval.tasks, report.tasks]))
        for name in interval.tenants.keys() - scores.keys():
            interval.others.add(interval.tenants.pop(name))

    def _get_interval(self, start: int) -> UsageByTenant:
        """Return one interval, which may be empty."""
        if row := self.ended_rows.pop(start, None):
            self.intervals[start] = load_period(0, 0, *row)
        return self.intervals.get(start) or UsageByTenant()

    def get_intervals(self, start: float, now: float, created_at: float) -> list[UsageByTenant]:
        """Return all intervals that overlap a period, oldest first. None begins before the ledger or ends after now."""
        found = []
        for each in self._list_starts(min(now, max(start, created_at)), now):
            usage = self._get_interval(each)
            end = min(now, each + self.resolution.interval)
            begin = min(end, max(each, created_at))
            interval = replace(usage, start=begin, end=end)
            found.append(interval.keep_heaviest(MAX_USAGE_NAMES))
        return found

    def limit_names(self, names: int, now: float) -> None:
        """Keep at most this many tenants and tasks by name in each interval that has ended."""
        *ended, _ = self._list_starts(0, now)
        for start in ended:
            if start in self.ended_rows or start in self.intervals:
                self.intervals[start] = self._shrink(self._get_interval(start), names)

    def _shrink(self, interval: UsageByTenant, names: int) -> UsageByTenant:
        """Sum all but the heaviest tenants and the busiest tasks. Recent figures exist for every task."""
        tasks = dict(interval.tasks)
        ranked = sorted(tasks, key=lambda name: (name == OTHER_TASKS, -tasks[name].attempts))
        if ranked[names:] and self.resolution != RESOLUTIONS[0]:
            tasks[OTHER_TASKS] = Stats.add_up(map(tasks.pop, ranked[names:]))
        return replace(interval.keep_heaviest(names), tasks=tasks)

    def encode(self, now: float) -> bytes:
        """Return the form in which Redis stores the timeline, without the intervals and names that are not kept."""
        *ended, current = self._list_starts(0, now)
        rows: list[list[Any]] = []
        for start in ended:
            if row := self.ended_rows.get(start):
                rows.append([start, None, *row])
            elif interval := self.intervals.get(start):
                heaviest = self._shrink(interval, self.resolution.names)
                rows.append([start, None, *dump_period(heaviest)])
        scores = [(name, round(score, 3)) for name, score in self.scores.get(current, {}).items()]
        rows.append([current, scores, *dump_period(self._get_interval(current))])
        return compress(rows)

    @classmethod
    def decode(cls, resolution: Resolution, encoded: bytes) -> Timeline:
        """Reverse :meth:`encode`."""
        timeline = cls(resolution)
        for start, scores, *row in decompress(encoded):
            if scores is None:
                timeline.ended_rows[start] = row
            else:
                timeline.intervals[start] = load_period(0, 0, *row)
                timeline.scores[start] = dict(scores)
        return timeline


def _add_scores(scores: Scores, tenants: Mapping[str | None, Usage]) -> Scores:
    """Return scores with some usage added. If too many result, all are reduced by the highest that is dropped."""
    scores = dict(scores)
    for name, usage in tenants.items():
        scores[name] = scores.get(name, 0) + usage.slot_seconds
    if len(scores) <= MAX_USAGE_NAMES:
        return scores
    ranked = sorted(scores.items(), key=lambda item: -item[1])
    _, dropped = ranked[MAX_USAGE_NAMES]
    return {name: score - dropped for name, score in ranked[:MAX_USAGE_NAMES]}


def _take_part(report: UsageByTenant, fraction: float, *, has_counts: bool) -> UsageByTenant:
    """Return a fraction of a report's slot-seconds, with either all or none of its other figures."""

    def take(usage: Usage) -> Usage:
        part = usage.copy() if has_counts else Usage()
        part.slot_seconds = fraction * usage.slot_seconds
        return part

    tenants = {name: take(usage) for name, usage in report.tenants.items()}
    return UsageByTenant(tenants=tenants, others=take(report.others))
