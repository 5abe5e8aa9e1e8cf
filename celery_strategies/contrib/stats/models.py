"""The figures of tenants, tasks and workers, and their sums. This module does no I/O."""

from __future__ import annotations

import math
from annotationlib import Format, get_annotations
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar, Self

from celery_strategies.broker.models.stats import BOUNDS

#: The period of a snapshot's usage unless the caller chooses another, in seconds.
DEFAULT_PERIOD = 300
#: The longest period, in seconds.
MAX_PERIOD = 86_400


@dataclass
class Histogram:
    """Some durations: their sum in seconds, and their number by the index of their bucket in ``BOUNDS``."""

    total: float = 0
    buckets: Counter[int] = field(default_factory=Counter)

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.total += seconds
        self.buckets[bisect_left(BOUNDS, seconds)] += 1

    def add(self, other: Histogram) -> None:
        """Add another histogram to this one."""
        self.total = round(self.total + other.total, 6)
        self.buckets.update(other.buckets)

    def dump(self) -> list[float]:
        """Return the stored form: the sum, the first index, and the counts from there on."""
        first = min(self.buckets, default=0)
        last = max(self.buckets, default=-1)
        return [self.total, first, *(self.buckets.get(i, 0) for i in range(first, last + 1))]

    @classmethod
    def load(cls, total: float, first: int, *counts: int) -> Histogram:
        """Reverse :meth:`dump`."""
        return cls(total, Counter({i: count for i, count in enumerate(counts, first) if count}))

    @property
    def mean(self) -> float | None:
        """In seconds. None if the histogram is empty."""
        return self.total / self.buckets.total() if self.buckets else None

    def get_quantile(self, fraction: float) -> float | None:
        """Return a quantile in seconds, such as the 99th percentile for 0.99, or None if the histogram is empty.

        The result is interpolated within its bucket, as by Prometheus's ``histogram_quantile``. So it is off by less
        than a third, or by a millisecond, and by a few percent if the durations vary.
        """
        if len(self.buckets) == 1:
            return self.mean  # This is exact for a single duration.
        remaining = fraction * self.buckets.total()
        for bucket, count in sorted(self.buckets.items()):
            if remaining <= count:
                lower = BOUNDS[bucket - 1] if bucket else 0
                upper = BOUNDS[bucket]
                return lower if upper == math.inf else lower + (upper - lower) * remaining / count
            remaining -= count
        return None


class Figures:
    """Counters and histograms, which are added and stored by name.

    A name that only a newer version knows is carried along, and one that is missing counts as 0.
    """

    #: The attributes that :meth:`add` leaves alone, because their sum would mean nothing.
    GAUGES: ClassVar[tuple[str, ...]] = ()

    @classmethod
    def add_up(cls, parts: Iterable[Self]) -> Self:
        """Return the total of several tenants, tasks, periods or queues."""
        total = cls()
        for part in parts:
            total.add(part)
        return total

    def add(self, other: Self) -> None:
        """Add other figures to these."""
        own = vars(self)
        for name, value in vars(other).items():
            if isinstance(value, Histogram):
                (own.get(name) or own.setdefault(name, Histogram())).add(value)
            elif value and name not in self.GAUGES:
                # With whole microseconds, the order of additions cannot make a sum decrease.
                own[name] = round(own.get(name, 0) + value, 6)

    def dump(self) -> dict[str, Any]:
        """Return the stored form, without the counters that are 0."""
        return {name: value for name, value in vars(self).items() if value}

    @classmethod
    def load(cls, stored: Any) -> Self:
        """Reverse :meth:`dump`."""
        figures = cls()
        for name, value in stored.items():
            vars(figures)[name] = Histogram.load(*value) if isinstance(value, list) else value
        return figures


@dataclass
class Stats(Figures):
    """How some attempts have ended. A job that is retried twice and then succeeds makes three attempts.

    Attributes:
        succeeded: Attempts that returned.
        ignored: Attempts that raised ``Ignore``, as ``Task.replace()`` does. Celery stores no state for them.
        expected: Attempts that raised an exception which the task lists in ``throws``.
        failed: Other attempts after which the job was not retried, and jobs that no worker could run.
        retried: Attempts that published a retry.
        backoff: Attempts that raised ``Backoff``, and were put back.
        merged: Calls of unique or debounced tasks that got no job of their own. These are not attempts.
        expired: Jobs that a worker has discarded because their ``expires`` had passed. These are not attempts.
        yielded: How often jobs gave up their slot at a checkpoint, to resume later. These are not attempts.
            They include the retries of resumable jobs after a ``BacklogFullError``.
        without_tenant: The jobs among ``finished_or_expired`` that had no tenant, in a queue with fair share or groups.
        run_times: The attempts of a worker that has died are not measured.
    """

    succeeded: int = 0
    ignored: int = 0
    expected: int = 0
    failed: int = 0
    retried: int = 0
    backoff: int = 0
    merged: int = 0
    expired: int = 0
    yielded: int = 0
    without_tenant: int = 0
    run_times: Histogram = field(default_factory=Histogram)

    @property
    def attempts(self) -> int:
        """The number of attempts that have ended."""
        return self.finished + self.retried + self.backoff

    @property
    def finished(self) -> int:
        """The number of attempts with which a job has ended."""
        return self.succeeded + self.ignored + self.expected + self.failed

    @property
    def finished_or_expired(self) -> int:
        """The number of jobs that have ended, with or without running."""
        return self.finished + self.expired

    @property
    def failure_rate(self) -> float | None:
        """The failed jobs as a fraction of those that have ended. None if none has."""
        return self.failed / self.finished if self.finished else None

    @property
    def retry_rate(self) -> float | None:
        """The attempts that have ended in a retry, as a fraction of all. None if there were none."""
        return self.retried / self.attempts if self.attempts else None

    @property
    def mean_run_time(self) -> float | None:
        """In seconds. None if no attempt was measured."""
        return self.run_times.mean

    @property
    def p95_run_time(self) -> float | None:
        """The seconds within which 95 % of the attempts ended. None if none was measured."""
        return self.run_times.get_quantile(0.95)


#: The attributes of ``Stats`` that count something.
COUNTERS = tuple(
    name for name, kind in get_annotations(Stats, format=Format.STRING).items() if kind == "int"
)


@dataclass
class WorkerUsage(Stats):
    """What one worker has run. Jobs that failed without starting are not counted. A restart makes a new worker.

    Attributes:
        slot_seconds: For how long jobs have occupied its slots, including the jobs that are still running.
        crashes: How often one of its processes has died during a job, without a signal from the worker.
        name: Its node name.
        slots: The number of its slots at ``seen_at``.
        started_at: When it has started, as Unix time on its own clock.
        seen_at: The time of its latest update, or of the first one after it began to shut down.
    """

    GAUGES = ("name", "slots", "started_at", "seen_at")

    slot_seconds: float = 0
    crashes: int = 0
    name: str = ""
    slots: int = 0
    started_at: float = 0
    seen_at: float = 0

    def add(self, other: WorkerUsage) -> None:
        """Add the figures of another update, and keep the description from the later of the two."""
        super().add(other)
        if other.seen_at >= self.seen_at:
            for name in self.GAUGES:
                setattr(self, name, getattr(other, name))

    def add_outcome(self, counter: str, run_time: float) -> None:
        """Count the end of a run. *counter* is one of ``COUNTERS``."""
        setattr(self, counter, getattr(self, counter) + 1)
        if counter != "yielded":
            self.run_times.observe(run_time)


@dataclass
class Usage(Figures):
    """What some jobs have used of the workers, and how long they have waited.

    Attributes:
        slot_seconds: For how long the jobs have occupied slots, including the jobs that are still running.
        starts: Attempts that have started. A job that is only scheduled, throttled or discarded has not started.
        failures: Attempts after which the job was not retried, and jobs that no worker could run.
        waits: A job waits from its publication until it starts. If it has an ETA, a countdown or a debounce, it waits
            only from the end of that delay. A redelivered job waits from its return to the queue. A start is missing
            if its message does not say when it was published.
    """

    slot_seconds: float = 0
    starts: int = 0
    failures: int = 0
    waits: Histogram = field(default_factory=Histogram)

    def add_start(self, wait: float | None) -> None:
        """Count a start after *wait* seconds. None means that the waiting time is unknown."""
        self.starts += 1
        if wait is not None:
            self.waits.observe(wait)

    @property
    def is_empty(self) -> bool:
        """Whether no job has run, started or failed."""
        return self == Usage()

    @property
    def mean_wait(self) -> float | None:
        """In seconds. None if no waiting time is known."""
        return self.waits.mean

    @property
    def p50_wait(self) -> float | None:
        """The median waiting time in seconds. None if no waiting time is known."""
        return self.waits.get_quantile(0.5)

    @property
    def p95_wait(self) -> float | None:
        """The seconds within which 95 % of the jobs have started. None if no waiting time is known."""
        return self.waits.get_quantile(0.95)


@dataclass
class Refusals(Figures):
    """The calls of one tenant that ``strategies_max_backlog`` has refused, apart from those of an import that retries.

    Attributes:
        calls: A group or a batch is one call.
        last_at: The Unix time of the latest, by the Redis clock.
    """

    GAUGES = ("last_at",)

    calls: int = 0
    last_at: float = 0

    def add(self, other: Refusals) -> None:
        """Add other refusals, and keep the later time."""
        super().add(other)
        self.last_at = max(self.last_at, other.last_at)


@dataclass(frozen=True)
class UsageByTenant:
    """The usage of one queue in one period. The heaviest tenants are kept by name, and the others are summed.

    The total is exact. With many tenants, a part of a named tenant's usage can be in ``others``, from moments in which
    it was not among the heaviest.
    """

    #: Unix times, by the Redis clock.
    start: float = 0
    end: float = 0
    #: Heaviest first. None stands for the jobs without a tenant, and so for all jobs of a queue without tenants.
    tenants: dict[str | None, Usage] = field(default_factory=dict)
    others: Usage = field(default_factory=Usage)
    #: How the jobs have ended. The task of a job that no worker could run is an empty string.
    tasks: dict[str, Stats] = field(default_factory=dict)
    #: The number of waiting, throttled and paused jobs at the last update, and the most at any. Only single intervals
    #: have these. None if no worker has sent an update, because the queue was idle or had no worker.
    backlog: int | None = None
    peak_backlog: int = 0
    #: The workers that have sent an update, by id.
    workers: dict[str, WorkerUsage] = field(default_factory=dict)
    #: By tenant. Apart from ``tenants``, because a tenant that is refused may use no slot. If very many are refused,
    #: some share the empty name.
    refusals: dict[str, Refusals] = field(default_factory=dict)

    @classmethod
    def add_up_queues(cls, parts: Sequence[UsageByTenant]) -> UsageByTenant:
        """Return the total of several queues or partitions in one interval, with their backlog."""
        backlogs = [part.backlog for part in parts if part.backlog is not None]
        # The sum of the peaks may never have been reached. The largest value that is known may be too low instead.
        peak = max([sum(backlogs), *(part.peak_backlog for part in parts)])
        return replace(
            cls.add_up(parts), backlog=sum(backlogs) if backlogs else None, peak_backlog=peak
        )

    @classmethod
    def add_up(cls, parts: Iterable[UsageByTenant]) -> UsageByTenant:
        """Return the total of several periods or queues, from the earliest start to the latest end."""
        parts = list(parts)
        periods = [part for part in parts if part.end > part.start] or parts
        return cls(
            min((part.start for part in periods), default=0),
            max((part.end for part in periods), default=0),
            sort_by_weight(add_up_by_name(part.tenants for part in parts)),
            Usage.add_up(part.others for part in parts),
            add_up_by_name(part.tasks for part in parts),
            workers=add_up_by_name(part.workers for part in parts),
            refusals=add_up_by_name(part.refusals for part in parts),
        )

    @cached_property
    def total(self) -> Usage:
        """The usage of all tenants."""
        return Usage.add_up([*self.tenants.values(), self.others])

    @property
    def seconds(self) -> float:
        """The length of the period."""
        return round(self.end - self.start, 3)

    def get_mean_slots(self, usage: Usage) -> float:
        """Return how many slots a part of this usage has occupied on average. 90 slot-seconds in a minute are 1.5."""
        return usage.slot_seconds / self.seconds if self.seconds > 0 else 0

    def get_share(self, usage: Usage) -> float:
        """Return a part of this usage as a fraction of all its slot-seconds, or 0 if there are none."""
        return usage.slot_seconds / self.total.slot_seconds if self.total.slot_seconds else 0

    def count_refused_calls(self, tenant: str) -> int:
        """Return how many calls of a tenant were refused. The empty name stands for the tenants that are not named."""
        return self.refusals.get(tenant, Refusals()).calls

    def keep_heaviest(self, count: int) -> UsageByTenant:
        """Return the same usage with at most *count* tenants by name."""
        ranked = list(sort_by_weight(self.tenants).items())
        others = Usage.add_up([self.others, *(usage for _, usage in ranked[count:])])
        return replace(self, tenants=dict(ranked[:count]), others=others)


@dataclass(frozen=True)
class UsageCounters:
    """The usage of one queue since its counters were created, for monitoring systems that compute rates.

    No figure ever decreases while it exists. A tenant's counters start from 0 when the tenant becomes one of the
    heaviest, and disappear when a heavier tenant takes its place. They are not added to ``others`` then, which would
    look like a burst of usage. So the increases of ``tenants`` and ``others`` add up to the increase of ``total``,
    but their values may add up to less.
    """

    total: Usage = field(default_factory=Usage)
    #: None stands for the jobs without a tenant.
    tenants: dict[str | None, Usage] = field(default_factory=dict)
    #: What tenants have used while they had no counters of their own.
    others: Usage = field(default_factory=Usage)
    #: How the jobs have ended. The task of a job that no worker could run is an empty string.
    tasks: dict[str, Stats] = field(default_factory=dict)
    #: See ``Refusals``.
    refused_calls: int = 0

    @classmethod
    def add_up(cls, parts: Iterable[UsageCounters]) -> UsageCounters:
        """Return the total of a queue's parts on a cluster. A tenant's sum decreases if a part drops its counters."""
        parts = list(parts)
        return cls(
            Usage.add_up(part.total for part in parts),
            sort_by_weight(add_up_by_name(part.tenants for part in parts)),
            Usage.add_up(part.others for part in parts),
            add_up_by_name(part.tasks for part in parts),
            sum(part.refused_calls for part in parts),
        )


def fill_backlogs(intervals: Iterable[UsageByTenant]) -> Iterator[UsageByTenant]:
    """Yield a queue's intervals. One without an update gets the backlog of the one before it."""
    backlog = 0
    for interval in intervals:
        if interval.backlog is None:
            yield replace(interval, backlog=backlog, peak_backlog=backlog)
        else:
            backlog = interval.backlog
            yield interval


def add_up_by_name[K, F: Figures](parts: Iterable[Mapping[K, F]]) -> dict[K, F]:
    """Return the total of each tenant, task or worker."""
    totals: dict[K, F] = {}
    for part in parts:
        for name, figures in part.items():
            if name not in totals:
                totals[name] = type(figures)()
            totals[name].add(figures)
    return totals


def sort_by_weight(tenants: Mapping[str | None, Usage]) -> dict[str | None, Usage]:
    """Return the same tenants, heaviest first."""
    return dict(sorted(tenants.items(), key=lambda item: (-item[1].slot_seconds, item[0] or "")))
