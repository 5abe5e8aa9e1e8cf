"""List, retry, run, move, cancel and delete the jobs that match a selector."""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice

from celery import Celery

from celery_strategies.admin.collect import get_consumed_priorities
from celery_strategies.admin.jobs.cancel import Cancellation
from celery_strategies.admin.jobs.custom_states import add_custom_states
from celery_strategies.admin.jobs.operation import Operation, ProgressCallback
from celery_strategies.admin.jobs.search import Search
from celery_strategies.admin.messages import rewrite_message
from celery_strategies.admin.models import (
    CancelResult,
    FailureGroup,
    Job,
    JobPage,
    JobSelector,
    OperationResult,
)
from celery_strategies.admin.snapshot import QUEUED_STATES, JobState
from celery_strategies.broker.models import is_broadcast_queue
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.browse import FailedMessage, parse_envelope
from celery_strategies.broker.operations.editing import Edit, StoredMessage
from celery_strategies.broker.queues import is_broadcast
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import validate_name

ALL_JOBS = JobSelector()
#: A search for one job that finds nothing is repeated, unless it has read more jobs than this.
MAX_REPEATED_SEARCH = 10_000


class JobNotFoundError(StrategiesError):
    """The broker has no message with the given id."""


class Jobs:
    """Find jobs and act on them, beside running workers.

    Only `cancel` deserializes a message's body. The operations work in small atomic steps, so an interrupted one has
    changed some jobs and left the others as they were. A job that a worker fetches meanwhile is not changed.

    `list` and `show` also read the app's result backend, for what up to 200 jobs have reported with `update_state()`.
    They wait for it for at most three seconds, in addition to their `timeout`, and work without it.

    Every method raises `StrategiesError` if the selector names an unknown queue.

    Args:
        app: The Celery app.
        store: A connection from [`connect`][celery_strategies.admin.connect].
        actor: Whom the audit log names. By default, the user of this process.

    Example:
        ```python
        with connect(app) as store:
            Jobs(app, store).retry(JobSelector(task="proj.sync", error="TimeoutError"))
        ```
    """

    def __init__(self, app: Celery, store: PartitionStore, actor: Actor | None = None) -> None:
        self.app = app
        self.store = store
        self.actor = actor or Actor.for_current_user()

    def list(
        self,
        selector: JobSelector = ALL_JOBS,
        *,
        offset: int = 0,
        limit: int | None = 50,
        timeout: float = math.inf,
    ) -> JobPage:
        """Return a page of jobs. The search ends as soon as the page is full.

        Args:
            selector: The jobs to list.
            offset: The number of jobs to skip.
            limit: The largest number of jobs to return, or None for all.
            timeout: Seconds after which to return the jobs found so far.
        """
        search, jobs, timed_out = Search(self.app, self.store, selector, timeout), [], False
        try:
            for job in islice(search, offset, None if limit is None else offset + limit + 1):
                jobs.append(job)  # noqa: PERF402  # A timeout must keep the jobs found so far.
        except TimeoutError:
            timed_out = True
        return JobPage(
            jobs=add_custom_states(self.app, jobs[:limit]),
            has_more=limit is not None and len(jobs) > limit,
            timed_out=timed_out,
            may_be_incomplete=search.may_have_missed_jobs(),
            examined=search.examined,
            unknown_age=len(search.unknown_age),
            now_ms=search.now_ms,
        )

    def show(self, job_id: str, *, queue: str | None = None, timeout: float = math.inf) -> Job:
        """Return the job with an id. If an earlier attempt has failed too, return the one that has not.

        Args:
            job_id: The task id.
            queue: Search only this queue, which is faster.
            timeout: Seconds after which to give up. A million jobs take a few seconds.

        Raises:
            JobNotFoundError: No message has this id.
            StrategiesError: The search timed out, or may have missed the job.
        """
        search = Search(self.app, self.store, JobSelector(queue=queue, ids=[job_id]), timeout)
        try:
            # The job may start while the queues are searched.
            job = next(iter(search), None) or next(search.iter_running(), None)
            # Or it may pass to a list that was read before, as when it comes due or is throttled.
            if job is None and search.examined <= MAX_REPEATED_SEARCH:
                job = next(iter(Search(self.app, self.store, search.selector, timeout)), None)
        except TimeoutError:
            raise StrategiesError(
                f"the search timed out after {timeout:g} s; `celery strategies jobs show` has no time limit"
            ) from None
        if job is not None:
            return add_custom_states(self.app, [job])[0]
        if search.may_have_missed_jobs():
            raise StrategiesError(
                f"job {job_id} not found, but its queue may be being classified or edited. Try again"
            )
        raise JobNotFoundError(
            f"job {job_id} not found: it has finished, was never published, or went to another broker"
        )

    def group_failures(self, selector: JobSelector = ALL_JOBS) -> Sequence[FailureGroup]:
        """Return the selected failed jobs by exception class and task, the largest group first.

        Args:
            selector: The jobs to group. Its states are ignored.
        """
        counts = Counter[tuple[str, str | None]]()
        latest: dict[tuple[str, str | None], Job] = {}
        for job in Search(self.app, self.store, replace(selector, states=[JobState.FAILED])):
            assert job.failure is not None
            key = job.failure.error, job.task
            counts[key] += 1
            latest.setdefault(key, job)
        return [FailureGroup(*key, count, latest[key]) for key, count in counts.most_common()]

    def retry(
        self,
        selector: JobSelector,
        *,
        start_over: bool = False,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Move failed jobs to the back of their queues, each for one more attempt under the same id.

        Covers only the jobs that had failed when the call began. Skips those that a worker would discard as revoked
        or expired, a worker's copies of broadcast jobs, and jobs that were kept without their arguments.

        Args:
            selector: The jobs to retry. Only failed jobs are considered.
            start_over: Discard what a job has saved with `checkpoint()`. By default, the job resumes from there.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The selector excludes failed jobs.
        """
        operation = self._begin("retry", selector, {JobState.FAILED}, start_over=start_over or None)
        now_ms = operation.search.now_ms

        def retry(job: Job, message: StoredMessage) -> Edit | str:
            if job.is_revoked or job.has_expired(now_ms):
                return "revoked" if job.is_revoked else "expired"
            if is_broadcast_queue(job.queue):
                return "broadcast"
            if isinstance(message, FailedMessage) and message.is_redacted:
                return "kept without arguments"
            replacement = rewrite_message(
                message.raw, sent_at=time.time(), clear_checkpoint=start_over, has_failed=True
            )
            return Edit(message, replacement, job.queue, job.priority or 0)

        return operation.run(retry, dry_run, on_progress)

    def run_now(
        self,
        selector: JobSelector,
        *,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Make jobs that wait for their ETA due now. Pauses and limits still apply to them.

        Skips jobs that are revoked or expired, and those of task protocol 1, whose ETA is in the body.

        Args:
            selector: The jobs to run. Only those with an ETA in the future are considered.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The selector includes only running or failed jobs.
        """
        operation = self._begin("run now", selector, {JobState.SCHEDULED, *QUEUED_STATES})
        now_ms = operation.search.now_ms

        def run_now(job: Job, message: StoredMessage) -> Edit | str | None:
            if (job.eta_ms or 0) <= now_ms:
                return "already due" if selector.ids else None
            if job.is_revoked or job.has_expired(now_ms):
                return "revoked" if job.is_revoked else "expired"
            if "eta" not in (parse_envelope(message.raw).get("headers") or ()):
                return "ETA in the body"
            return Edit(message, rewrite_message(message.raw, sent_at=time.time(), clear_eta=True))

        return operation.run(run_now, dry_run, on_progress)

    def move(
        self,
        selector: JobSelector,
        to: str,
        *,
        create: bool = False,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Move queued and scheduled jobs to the back of another queue, where their retries then go as well.

        A job keeps its tenant and its ETA. It keeps its priority too, or gets the next higher one that the queue has.
        On a cluster, a job stays in its partition. It is skipped unless *to* is mapped to that partition.

        Args:
            selector: The jobs to move. Failed and broadcast jobs are not considered, and running ones are skipped.
            to: The name of the queue.
            create: Accept a queue that neither the app nor the broker knows.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.

        Raises:
            StrategiesError: The queue is unknown or for broadcasts, or only failed jobs are selected.
            ValueError: The queue's name is invalid.
        """
        operation = self._begin("move", selector, set(JobState) - {JobState.FAILED}, to=to)
        search, configured = operation.search, self.app.amqp.queues.get(validate_name(to))
        if not create:
            search.require_queue(to)
        if is_broadcast_queue(to) or (configured and is_broadcast(configured)):
            raise StrategiesError(f"cannot move jobs to {to}, which is a broadcast queue")
        if selector.queue == to:
            raise StrategiesError(f"the jobs are already in {to}")
        for part in search.parts:
            part.queues = [
                name for name in part.queues if name != to and not is_broadcast_queue(name)
            ]
        steps = get_consumed_priorities(self.app, to)

        def move(job: Job, message: StoredMessage) -> Edit | str:
            if not self.store.partitions.get(job.partition).is_mapped(to):
                return f"in another partition than {to}"
            priority = steps[max(0, bisect_right(steps, job.priority or 0) - 1)]
            return Edit(message, rewrite_message(message.raw, queue=to), to, priority)

        return operation.run(
            move, dry_run, on_progress, applies_to_all=not self.store.partitions.map
        )

    def cancel(
        self, selector: JobSelector, *, terminate: bool = False, dry_run: bool = False
    ) -> CancelResult:
        """Cancel jobs. They end as `REVOKED`, and the chords of which they are members fail.

        A waiting job is removed, and `task_revoked` is sent here. A running job stops at its next `checkpoint()`, and
        runs to its end if it has none. Unlike Celery's `revoke`, this needs neither a worker nor remote control.

        Args:
            selector: The jobs to cancel. Failed jobs are not considered, and those of task protocol 1 are skipped.
            terminate: Also end running jobs by force, as `revoke(terminate=True)` does, and wait up to five seconds
                for that. It needs remote control, and a pool other than `threads` and `solo`.
            dry_run: Count the jobs, and change none.

        Raises:
            StrategiesError: Only failed jobs are selected.
        """
        cancellation = Cancellation(self.app, self.store, self.actor, selector, terminate=terminate)
        return cancellation.run(dry_run=dry_run)

    def delete(
        self,
        selector: JobSelector,
        *,
        dry_run: bool = False,
        on_progress: ProgressCallback | None = None,
    ) -> OperationResult:
        """Delete jobs. As with a purge, their results do not change, and their chains and chords are not told.

        Args:
            selector: The jobs to delete, which includes failed ones unless it names states. Running jobs are skipped.
            dry_run: Count the jobs, and change nothing.
            on_progress: Called now and then with the number of jobs changed so far.
        """
        operation = self._begin("delete", selector, set(JobState))
        return operation.run(
            lambda _, message: Edit(message), dry_run, on_progress, applies_to_all=True
        )

    def _begin(
        self, name: str, selector: JobSelector, states: set[JobState], **details: object
    ) -> Operation:
        """Return an operation on the selected jobs in *states*. The audit log gets *name* and *details*."""
        return Operation(self.app, self.store, self.actor, name, selector, states, **details)
