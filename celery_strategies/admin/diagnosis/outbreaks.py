"""Find out from the statistics whether jobs fail, expire or are retried more than usual. This module does no I/O.

Such a rise is an *outbreak*. The statistics have no errors: ``error_groups.py`` takes those from the failed jobs.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

from celery_strategies.admin.diagnosis.evidence import MIN_DEVIATIONS, count_deviations
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.contrib.stats.models import Stats, UsageByTenant, add_up_by_name

type OutbreakScope = Literal["task", "worker", "all"]

#: Jobs are failing from this rate on, and from twice the usual one. The alert ``CeleryHighFailureRate`` has the same.
MIN_FAILURE_RATE = 0.1
#: In any app, jobs may fail or expire this often.
MIN_USUAL_RATE = 0.03
#: Higher rates never count as usual. Otherwise a long incident would become the usual value.
MAX_USUAL_FAILURE_RATE = 0.15
MAX_USUAL_RETRY_RATE = 0.8
#: This is higher than for failures, because a periodic task may skip every second run on purpose.
MAX_USUAL_EXPIRY_RATE = 0.45
#: A task's history gives a usual rate only if it has this many times as many attempts as the last five minutes.
MIN_HISTORY_RATIO = 10
#: A retry storm has at least this many retries.
MIN_STORM_RETRIES = 20
#: An outbreak is over when the latest attempts are normal again. That is judged by at least this many attempts,
#: from at least this many seconds.
LATEST_ATTEMPTS = 30
LATEST_SECONDS = 30
#: Processes keep dying if this many have died in five minutes.
MIN_CRASHES = 3
#: That is over after this many seconds without a crash.
MAX_CRASH_AGE = 120


@dataclass(frozen=True)
class Outcomes:
    """How the attempts of some queues have ended."""

    now: float
    #: The intervals of the last five minutes, by queue.
    intervals: Mapping[str, Sequence[UsageByTenant]]
    #: By task, since the counters were created.
    totals: Mapping[str, Stats]

    @classmethod
    def read(cls, snapshot: Snapshot) -> Outcomes:
        """Return those of all queues in a snapshot."""
        queues = snapshot.queues.values()
        totals = add_up_by_name(queue.usage_counters.tasks for queue in queues)
        return cls(snapshot.now, {queue.name: queue.intervals for queue in queues}, totals)

    def __iter__(self) -> Iterator[UsageByTenant]:
        """Yield the intervals of all queues."""
        for intervals in self.intervals.values():
            yield from intervals

    @cached_property
    def tasks(self) -> dict[str, Stats]:
        """The total of each task in all intervals."""
        return add_up_by_name(interval.tasks for interval in self)

    def add_up(self, since: float, queues: Collection[str]) -> UsageByTenant:
        """Return the total of some queues' intervals that end after a time."""
        return UsageByTenant.add_up(
            each for queue in queues for each in self.intervals[queue] if each.end > since
        )

    def get_earlier_rate(self, task: str, counter: str, of: str) -> float:
        """Return a task's rate from before the last five minutes, such as its ``failed`` jobs *of* its ``finished``.

        Return 0 if the task has too little history.
        """
        totals = self.totals.get(task, Stats())
        recent = self.tasks.get(task, Stats())
        earlier = getattr(totals, of) - getattr(recent, of)
        if earlier < MIN_HISTORY_RATIO * max(1, getattr(recent, of)):
            return 0
        return (getattr(totals, counter) - getattr(recent, counter)) / earlier


class Tally(NamedTuple):
    """The attempts since a time. *hits* are those that failed, expired or were retried, and *expected* is usual."""

    since: float
    attempts: int
    hits: float
    expected: float

    @property
    def deviations(self) -> float:
        """By how many standard deviations there are more hits than expected."""
        return count_deviations(self.hits, self.expected)

    @property
    def is_high(self) -> bool:
        """Whether at least a tenth of the attempts are hits, and twice as many as usual."""
        return self.hits >= max(1, MIN_FAILURE_RATE * self.attempts, 2 * self.expected)


class Outbreak(NamedTuple):
    """The jobs of a task, of a worker or of all queues fail more often than usual."""

    scope: OutbreakScope
    name: str
    #: From the time at which that most likely began.
    tally: Tally


class Crashes(NamedTuple):
    """The processes that have died during a job since a time."""

    since: float
    by_worker: Counter[str | None]


def _accumulate(parts: Sequence[Tally], now: float) -> tuple[list[Tally], Tally]:
    """Add up the intervals, going back in time from now.

    Returns:
        The running totals, such as those of the last 15, 30 and 45 seconds. Also the first of them that is large enough
        to judge the present by, or else the last.
    """
    totals: dict[float, Tally] = {}
    total = Tally(now, 0, 0, 0)
    for since, attempts, hits, expected in sorted(parts, reverse=True):
        total = totals[since] = Tally(
            since, total.attempts + attempts, total.hits + hits, total.expected + expected
        )
    enough = (
        each
        for each in totals.values()
        if each.attempts >= LATEST_ATTEMPTS and now - each.since >= LATEST_SECONDS
    )
    return list(totals.values()), next(enough, total)


def find_outbreaks(outcomes: Outcomes) -> list[Outbreak]:
    """Return the tasks and workers whose jobs are failing unusually often. All jobs together are checked too."""
    usual_rates = {task: _get_usual_failure_rate(outcomes, task) for task in outcomes.tasks}
    parts = defaultdict[tuple[OutbreakScope, str], list[Tally]](list)
    for interval in outcomes:
        finished = expected = 0.0
        for task, stats in interval.tasks.items():
            tally = Tally(
                interval.start, stats.finished, stats.failed, usual_rates[task] * stats.finished
            )
            parts["task", task].append(tally)
            parts["all", ""].append(tally)
            finished += tally.attempts
            expected += tally.expected
        # A worker's update can be a few seconds later than the counts of its jobs.
        rate = expected / finished if finished else MAX_USUAL_FAILURE_RATE
        for worker in interval.workers.values():
            tally = Tally(interval.start, worker.finished, worker.failed, rate * worker.finished)
            parts["worker", worker.name].append(tally)
    return [
        Outbreak(scope, name, rise)
        for (scope, name), own in parts.items()
        if (rise := _find_rise(own, outcomes.now))
    ]


def find_expiring_tasks(outcomes: Outcomes) -> dict[str, Tally]:
    """Return the tasks whose jobs expire unusually often, by the same rule as for failures.

    Many apps let a few periodic jobs expire on purpose. Comparing a task with its own history leaves those alone.

    If no task stands out but all tasks together do, return each task that has had an expired job since then.
    """
    parts = defaultdict[str, list[Tally]](list)
    for interval in outcomes:
        for task, stats in interval.tasks.items():
            jobs = stats.finished_or_expired
            rate = _get_usual_expiry_rate(outcomes, task)
            parts[task].append(Tally(interval.start, jobs, stats.expired, rate * jobs))
    found = {task: rise for task, own in parts.items() if (rise := _find_rise(own, outcomes.now))}
    if found or not parts:
        return found
    if whole := _find_rise([part for own in parts.values() for part in own], outcomes.now):
        for task, stats in outcomes.add_up(whole.since, outcomes.intervals).tasks.items():
            if stats.expired:
                found[task] = Tally(whole.since, stats.finished_or_expired, stats.expired, 0)
    return found


def _find_rise(parts: Sequence[Tally], now: float) -> Tally | None:
    """Return the total since the hits began to rise. Return None if they have not risen, or are normal again."""
    totals, latest = _accumulate(parts, now)
    clearest = max(totals, key=lambda tally: tally.deviations)
    return clearest if clearest.deviations >= MIN_DEVIATIONS and latest.is_high else None


def _get_usual_failure_rate(outcomes: Outcomes, task: str) -> float:
    rate = outcomes.get_earlier_rate(task, "failed", "finished")
    return min(MAX_USUAL_FAILURE_RATE, max(MIN_USUAL_RATE, rate))


def _get_usual_expiry_rate(outcomes: Outcomes, task: str) -> float:
    if not outcomes.tasks[task].finished:
        return MIN_USUAL_RATE  # No task skips all of its runs on purpose.
    rate = outcomes.get_earlier_rate(task, "expired", "finished_or_expired")
    return min(MAX_USUAL_EXPIRY_RATE, max(MIN_USUAL_RATE, rate))


def find_retry_storms(outcomes: Outcomes) -> dict[str, Tally]:
    """Return the tasks that are now retried in most attempts, unless they usually are.

    Celery's ``chord_unlock`` is exempt, because it waits for a chord by retrying.
    """
    storms = {}
    for task, recent in outcomes.tasks.items():
        if recent.retried < MIN_STORM_RETRIES or task == "celery.chord_unlock":
            continue
        # A task may poll by retrying. That is no habit if its jobs never succeed.
        usual = outcomes.get_earlier_rate(task, "retried", "attempts") if recent.succeeded else 0
        # The threshold is halfway between the usual rate and 100 %. A task that usually retries 60 % needs over 80 %.
        rate = (1 + min(MAX_USUAL_RETRY_RATE, usual)) / 2
        parts = [
            Tally(interval.start, stats.attempts, stats.retried, rate * stats.attempts)
            for interval in outcomes
            if (stats := interval.tasks.get(task))
        ]
        totals, latest = _accumulate(parts, outcomes.now)
        worst = max(totals, key=lambda tally: tally.hits - tally.expected)
        shortfall = count_deviations(worst.attempts - worst.expected, worst.attempts - worst.hits)
        is_clear = worst.hits >= MIN_STORM_RETRIES and shortfall >= MIN_DEVIATIONS / 2
        if is_clear and latest.hits > latest.expected:
            storms[task] = worst
    return storms


def find_crashes(outcomes: Outcomes) -> Crashes | None:
    """Return the processes that have died during a job, if that keeps happening."""
    intervals = [
        each for each in outcomes if any(worker.crashes for worker in each.workers.values())
    ]
    by_worker = Counter[str | None]()
    for worker in (worker for interval in intervals for worker in interval.workers.values()):
        by_worker[worker.name] += worker.crashes
    is_ongoing = any(interval.end >= outcomes.now - MAX_CRASH_AGE for interval in intervals)
    if by_worker.total() < MIN_CRASHES or not is_ongoing:
        return None
    return Crashes(min(interval.start for interval in intervals), +by_worker)
