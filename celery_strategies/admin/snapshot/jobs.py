"""The states and figures of jobs, and the workers that run them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from celery_strategies.broker.models import (
    LimitId,
)
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.usage.models import Stats

#: More than the three retries that Celery allows a job by default.
MIN_FLAGGED_RETRIES = 4


class JobState(str, Enum):
    """The state of an unfinished job. Each job is in exactly one."""

    #: Queued, and not in one of the states below. The limit of its queue or tenant may still delay it.
    WAITING = "waiting"
    #: Set aside by a worker until its ETA.
    SCHEDULED = "scheduled"
    #: Set aside by a worker until a task limit has capacity, or in an ordered sequence whose first job must wait.
    THROTTLED = "throttled"
    #: Would be waiting or throttled, but its queue or tenant is paused. Or set aside by a worker, as its task is.
    PAUSED = "paused"
    #: Reserved by a slot.
    RUNNING = "running"
    #: Kept after its last attempt has failed, or because no worker could run it.
    FAILED = "failed"


#: The states of the jobs in a backlog.
QUEUED_STATES = frozenset((JobState.WAITING, JobState.THROTTLED, JobState.PAUSED))


class Latency(NamedTuple):
    """The age of the oldest waiting or due job, counted from its publication, ETA or yield. Without one, it is 0.

    A job that waits for a limit of its tenant or task counts for the tenant's latency, but not for the queue's.
    """

    seconds: float
    #: True if the producer has not recorded the time, so that it is only known since when the job has been next.
    is_lower_bound: bool = False

    @property
    def is_known(self) -> bool:
        """False for a lower bound of 0, which says nothing."""
        return bool(self.seconds) or not self.is_lower_bound


@dataclass(frozen=True)
class Activity:
    """How the jobs of a queue, of a task or of the whole broker have ended, on workers with ``-P strategies``."""

    #: Since the counters were created.
    totals: Stats
    #: In the last five minutes or so. None if no such worker has consumed the queues in that time.
    recent: Stats | None
    #: The attempts that have ended per second, in the same period.
    throughput: float | None

    @classmethod
    def add_up(cls, parts: Iterable[Activity]) -> Activity:
        """Return the total of several queues or tasks."""
        parts = list(parts)
        recent = [part.recent for part in parts if part.recent is not None]
        return cls(
            Stats.add_up(part.totals for part in parts),
            Stats.add_up(recent) if recent else None,
            sum(part.throughput or 0 for part in parts) if recent else None,
        )

    @property
    def failure_rate(self) -> float | None:
        """The recent failed jobs as a fraction of those that have ended. None if none has."""
        return self.recent.failure_rate if self.recent else None


@dataclass(frozen=True)
class Task:
    """A task that a worker knows, that has run, or that is paused."""

    #: An empty string stands for the messages that name no known task.
    name: str
    activity: Activity
    paused_until_ms: int | None
    #: The jobs that workers have set aside because of a pause.
    paused: int

    @property
    def only_retries(self) -> bool:
        """Whether the task has recently been retried often, and none of its jobs has ended.

        Celery's ``chord_unlock`` is exempt, because retrying is how it waits for a chord.
        """
        recent = self.activity.recent or Stats()
        is_retrying = recent.retried >= MIN_FLAGGED_RETRIES and not recent.finished
        return is_retrying and self.name != "celery.chord_unlock"


@dataclass(frozen=True)
class JobCounts:
    """The number of jobs in each :class:`JobState`."""

    waiting: int
    scheduled: int
    throttled: int
    paused: int
    running: int
    failed: int

    @classmethod
    def add_up(cls, parts: Iterable[JobCounts]) -> JobCounts:
        """Return the total of several queues or partitions."""
        parts = list(parts)
        return cls(**{state.value: sum(part[state] for part in parts) for state in JobState})

    def __getitem__(self, state: JobState) -> int:
        return getattr(self, state.value)

    @property
    def backlog(self) -> int:
        """The number of waiting, throttled and paused jobs."""
        return self.waiting + self.throttled + self.paused


def get_percent(progress: float) -> int:
    """Return a job's progress as a percentage. It is rounded down, so that 100 means that all work is done."""
    return int(round(100 * progress, 6))  # 100 * 0.29 is 28.999...


def get_queued_state(queue: str, job_list: JobList, paused: Collection[LimitId]) -> JobState:
    """Return whether the jobs of a list are paused, throttled or waiting, given the limits that are paused."""
    if paused and (
        LimitId.for_queue(queue) in paused
        or (job_list.tenant is not None and LimitId.for_tenant(queue, job_list.tenant) in paused)
        or (job_list.tenant is not None and LimitId.for_tenant(None, job_list.tenant) in paused)
        or (job_list.throttled_by or job_list.blocked_by) in paused
    ):
        return JobState.PAUSED
    return JobState.THROTTLED if job_list.waits_for else JobState.WAITING
