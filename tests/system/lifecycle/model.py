"""What ``docs/operate/lifecycle.md`` says, as a model that knows nothing of keys, records or scripts.

The model does not choose the next job, since ``tests/broker/model.py`` covers the order. It is told what the worker has
done, and checks that the worker was allowed to, and has left nothing undone.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

SLOTS = 3
#: The countdown of a scheduled job or a retry, in seconds.
DELAY = 3600

State = Literal["pending", "running", "failed", "succeeded", "cancelled", "expired"]
HISTORY_STATES: tuple[State, ...] = ("succeeded", "cancelled", "expired")
#: How a run ends, by the ending of a job that is not cancelled.
OUTCOMES = {
    "return": "succeeded",
    "checkpoint": "succeeded",
    "raise": "failed",
    "retry": "retried",
    "requeue": "requeued",
    "crash": "lost",
}


@dataclass(eq=False)
class Job:
    """A job. It is ``pending`` if it is waiting, scheduled, throttled or paused."""

    #: Unlike the id, this is unique. It is also the job's first argument.
    number: int
    id: str
    task: str
    tenant: str | None
    queue: str
    state: State = "pending"
    #: When the app has published the job, or its chain.
    published_at: float = field(init=False)
    due_at: float = 0
    #: Whether a worker has run before the job was due. If a slot has scheduled it, a purge spares it.
    may_be_scheduled: bool = False
    next_step: Job | None = None
    is_retry: bool = False
    #: For a job that is still there, or not yet: it runs, has failed, is a later step, or no worker has seen it.
    is_cancelled: bool = False
    #: None if the job was still unfinished when a later one succeeded. The docs promise nothing for that.
    is_superseded: bool | None = False
    holds_unique_key: bool = False
    #: Whether its queue was deleted before a worker could send ``task_revoked``.
    may_go_unannounced: bool = False
    has_expired: bool = False
    #: How each attempt has ended.
    outcomes: list[str] = field(default_factory=list)
    cancelled_by: str = "revoke()"

    def __post_init__(self) -> None:
        self.published_at = time.time()

    @property
    def is_due(self) -> bool:
        return self.due_at <= time.time()

    @property
    def is_told_to_stop(self) -> bool:
        """Whether our ``cancel`` has reached the job. A revoke only keeps it from starting again."""
        return self.cancelled_by != "revoke()"


class Model:
    """The jobs that a user can see, and what Celery says about them."""

    def __init__(self, *, has_groups: bool) -> None:
        self.has_groups = has_groups
        self.jobs: list[Job] = []
        self.has_worker = False
        #: The ids that were revoked while the worker has been running.
        self.remembered_ids: set[str] = set()
        #: When each id was last revoked.
        self.revoked_at: dict[str, float] = {}
        #: Pairs such as ``("tenant", "acme")``.
        self.pauses: set[tuple[str, str]] = set()
        #: How many jobs of the task ``limited`` may run at once.
        self.concurrency = 1
        #: The cancelled jobs for which ``task_revoked`` has yet to be sent.
        self.unannounced: list[Job] = []
        #: The other signals and the calls of ``after_return`` that are due, with the number of their job.
        self.signals = Counter[tuple[str, int]]()
        #: The states that Celery may report for each id.
        self.results = defaultdict[str, set[str]](lambda: {"PENDING"})

    def select(self, conditions: Mapping[str, Any], *states: State) -> list[Job]:
        """Return the jobs in some states, by default in any, that match the arguments of a ``JobSelector``."""
        return [
            job
            for job in self.jobs
            if (not states or job.state in states)
            and job.id in conditions.get("ids", [job.id])
            and conditions.get("tenant") in (None, job.tenant)
            and conditions.get("task") in (None, job.task)
            and conditions.get("queue") in (None, job.queue)
        ]

    def find_newest(self, conditions: Mapping[str, Any]) -> Job | None:
        """Return the job that speaks for an id."""
        jobs = self.select(conditions, "pending", "running") or [
            job
            for job in self.select(conditions)
            if not (job.state == "failed" and job.is_superseded)
        ]
        return max(jobs, key=lambda job: job.published_at, default=None)

    def store_result(self, job: Job, state: str) -> None:
        """Celery keeps one result for each id, and never replaces a success."""
        self.results[job.id] = {old if old == "SUCCESS" else state for old in self.results[job.id]}

    # What users do

    def publish(self, job: Job, countdown: float = 0) -> None:
        job.state = "pending"
        job.due_at = time.time() + countdown
        job.is_superseded = job.may_be_scheduled = False
        if job not in self.jobs:
            self.jobs.append(job)

    def find_unique_job(self, tenant: str | None) -> Job | None:
        """Return the job that would absorb a call of the unique task."""
        holders = (job for job in self.jobs if job.holds_unique_key and job.tenant == tenant)
        return next(holders, None)

    def mark_cancelled(self, job: Job) -> None:
        job.is_cancelled = True
        job.holds_unique_key = False

    def end_as_cancelled(self, job: Job) -> None:
        if job.outcomes[-1:] == ["running"]:
            job.outcomes[-1] = "cancelled"
        self.mark_cancelled(job)
        self.jobs.remove(job)
        self.unannounced.append(job)

    def revoke(self, task_id: str) -> None:
        """Mark what was published under an id so far. The caller ends the pending jobs."""
        for job in self.select({"ids": [task_id]}, "pending", "running", "failed"):
            self.mark_cancelled(job)
        for job in self.jobs:
            if job.next_step and job.next_step.id == task_id:
                self.mark_cancelled(job.next_step)
        self.revoked_at[task_id] = time.time()
        if self.has_worker:
            self.remembered_ids.add(task_id)
            # Whether the command itself stores this depends on Celery's version.
            self.results[task_id].add("REVOKED")

    # What workers do

    def end_run(self, job: Job, ending: str) -> None:
        """Apply one of the project's ``ENDINGS`` to a running job, or ``crash`` for the death of its worker."""
        is_requeued = ending == "crash" and job.task == "durable"
        is_stopped = job.is_told_to_stop or (job.is_cancelled and ending == "checkpoint")
        if is_stopped or ending in ("return", "checkpoint", "raise"):
            self.signals["after_return", job.number] += 1
        if is_stopped and ending != "return":
            job.outcomes[-1] = "lost" if is_requeued else "cancelled"
            self.end_as_cancelled(job)
            return
        job.outcomes[-1] = OUTCOMES.get(ending, "")
        if ending in ("return", "checkpoint"):
            self._succeed(job)
        elif ending == "retry":
            self._retry(job)
        elif ending == "ignore":
            self.jobs.remove(job)
        elif ending == "requeue" or is_requeued:
            job.state = "pending"
        else:
            self._fail(job)
        if job.is_cancelled and job.state == "pending":
            self.end_as_cancelled(job)

    def _retry(self, job: Job) -> None:
        self.publish(job, DELAY)
        job.is_retry = True
        self.store_result(job, "RETRY")
        self.signals["task_retry", job.number] += 1
        if job.is_cancelled:
            job.outcomes[-1] = "cancelled"

    def _succeed(self, job: Job) -> None:
        job.state = "succeeded"
        job.holds_unique_key = False
        self.store_result(job, "SUCCESS")
        self.signals["task_success", job.number] += 1
        for other in self.select({"ids": [job.id], "task": job.task, "tenant": job.tenant}):
            if other.published_at < job.published_at and not other.is_superseded:
                other.is_superseded = True if other.state == "failed" else None
        if job.next_step and job.is_told_to_stop:
            self.store_result(job.next_step, "REVOKED")
        elif job.next_step:
            self.publish(job.next_step)
        job.next_step = None
        job.is_cancelled = False

    def _fail(self, job: Job) -> None:
        job.state = "failed"
        job.holds_unique_key = False
        self.signals["task_failure", job.number] += 1
        self.store_result(job, "FAILURE")
        if job.next_step:
            self.store_result(job.next_step, "FAILURE")

    def observe(self, signal: str, number: int) -> None:
        """Check a signal that Celery has sent."""
        known = {job.number: job for job in self.jobs + self.unannounced}
        if signal == "task_prerun":
            assert number in known, f"job {number} has started, although it has ended"
            self._start(known[number])
        elif signal == "task_revoked":
            assert number in known, f"job {number} was revoked, although it has ended"
            self._announce(known[number])
        else:
            assert self.signals[signal, number] > 0, f"unexpected {signal} for job {number}"
            self.signals[signal, number] -= 1

    def _start(self, job: Job) -> None:
        assert not self._is_doomed(job), f"{job} has started, although it is cancelled"
        assert job.state == "pending", f"{job} has started again"
        assert not self._must_wait(job), f"{job} has started too early"
        job.state = "running"
        job.outcomes.append("running")

    def _announce(self, job: Job) -> None:
        if job in self.unannounced:
            self.unannounced.remove(job)
            self.jobs.append(job)
        else:
            assert job.state == "pending", f"{job} was revoked"
            assert self._is_doomed(job), f"{job} was dropped, although nobody has cancelled it"
        self.store_result(job, "REVOKED")
        if job.next_step and job.is_cancelled:
            self.store_result(job.next_step, "REVOKED")
        job.state = "expired" if job.has_expired and not job.is_cancelled else "cancelled"
        job.is_cancelled = job.holds_unique_key = False
        job.next_step = None

    def _is_doomed(self, job: Job) -> bool:
        return job.is_cancelled or job.has_expired or job.id in self.remembered_ids

    def _get_group(self, job: Job, state: State) -> list[Job]:
        conditions = {"tenant": job.tenant, "queue": job.queue}
        return self.select(conditions, state) if self.has_groups else []

    def is_paused(self, job: Job) -> bool:
        return any(getattr(job, kind) == name for kind, name in self.pauses)

    def _must_wait(self, job: Job) -> bool:
        is_limited = len(self.select({"task": "limited"}, "running")) >= self.concurrency
        return (
            not job.is_due
            or self.is_paused(job)
            or (job.task == "limited" and is_limited)
            or bool(self._get_group(job, "running"))
        )

    def check_nothing_is_left(self) -> None:
        """Check that a worker with a free slot has done all that it can."""
        if not self.has_worker or len(self.select({}, "running")) == SLOTS:
            return
        assert not +self.signals, f"not sent: {+self.signals}"
        self.unannounced = [job for job in self.unannounced if not job.may_go_unannounced]
        assert not self.unannounced, f"task_revoked was not sent for {self.unannounced}"
        for job in self.select({}, "pending"):
            # A job with a countdown joins its group only when it is due. A retry blocks the group.
            group = [
                other for other in self._get_group(job, "pending") if other.is_due or other.is_retry
            ]
            assert any(map(self._must_wait, [job, *group])), f"{job} has not started"
