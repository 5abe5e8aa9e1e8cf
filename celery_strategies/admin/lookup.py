"""Find the job that an id stands for, and explain it."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import replace

from celery import Celery, states

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import describe_errors
from celery_strategies.admin.explain import (
    Explanation,
    JobNotFoundError,
    explain_job,
    explain_outcome,
)
from celery_strategies.admin.formatting import format_names, format_task
from celery_strategies.admin.jobs.custom_states import add_custom_states
from celery_strategies.admin.jobs.results import read_result
from celery_strategies.admin.jobs.search import SHORT_ID_PATTERN, UUID_PATTERN, Search, StoreSearch
from celery_strategies.admin.jobs.workflows import WORKFLOW_TIMEOUT, find_earlier_step
from celery_strategies.admin.messages import read_first_sent_at
from celery_strategies.admin.models import Job
from celery_strategies.admin.selector import JobSelector
from celery_strategies.admin.snapshot import JobState, Snapshot
from celery_strategies.broker.operations.browse import parse_envelope
from celery_strategies.broker.partitions import PartitionStore
from celery_strategies.errors import StrategiesError


class Lookup:
    """A search for ids among the jobs that *scope* selects. It raises TimeoutError after *timeout* seconds.

    Only a lookup without a time limit scans a large database for the queues that only producers know.
    """

    def __init__(
        self, app: Celery, store: PartitionStore, scope: JobSelector, timeout: float
    ) -> None:
        self._app = app
        self._store = store
        self._scope = scope
        self._deadline = time.monotonic() + timeout

    def find(self, task_ids: set[str]) -> dict[str, Job]:
        """Return the newest job for each id that has any, preferring one that has not finished."""
        return self._choose(self._locate(task_ids, find_all=False))

    def find_others(self, job: Job) -> list[Job]:
        """Return the other jobs that have a job's id, newest first."""
        with describe_errors(self._app, self._store):
            return _list_others(job, self._locate({job.id}))

    def _locate(self, task_ids: set[str], *, find_all: bool | None = None) -> list[Job]:
        """Return the jobs with some ids. Of each id, the job that speaks for it comes last."""
        search = self._start_search(self._scope.replace(ids=task_ids))
        return sorted(search.locate(task_ids, find_all=find_all), key=_get_precedence)

    def _choose(self, candidates: list[Job]) -> dict[str, Job]:
        """Return the job that speaks for each id, with its custom state."""
        found = {
            job.id: job for job in candidates if self._scope.fingerprint or not job.is_superseded
        }
        jobs = add_custom_states(self._app, list(found.values()), self._deadline - time.monotonic())
        return {job.id: job for job in jobs}

    def explain(self, task_id: str, snapshot: Snapshot | None = None) -> Explanation:
        """Do the work of ``Client.explain``. A recent *snapshot* saves taking another."""
        with describe_errors(self._app, self._store):
            candidates = self._locate({task_id})
            job = self._choose(candidates).get(task_id) or self._find_by_prefix(task_id)
            if job is None:
                return self._explain_absence(task_id)
            if not snapshot or any(queue.unlisted for queue in snapshot.queues.values()):
                snapshot = collect_snapshot(self._app, self._store, tenant=job.tenant)
            if job.queue not in snapshot.queues:
                snapshot = collect_snapshot(self._app, self._store, thorough=True)
            others = _list_others(job, candidates)
            return replace(explain_job(self._store, snapshot, job), job=job, others=others)

    def find_position(self, task_id: str) -> int | None:
        """Do the work of ``Client.get_position``."""
        job = self.find({task_id}).get(task_id) if task_id else None
        if job is None or job.stored.job_list is None:
            return None
        selector = JobSelector(tenant=job.tenant or ...)
        store = self._store.partitions.get(job.partition)
        return 1 + StoreSearch(self._app, store, selector, self._deadline).count_jobs_ahead(
            job, job.stored.job_list
        )

    def read_return_value(self, job: Job | str) -> str:
        """Do the work of ``Client.get_return_value``."""
        task_id = job.id if isinstance(job, Job) else job
        succeeded = Search(
            self._app,
            self._store,
            JobSelector(ids=[task_id], states=[JobState.SUCCEEDED]),
            thorough=True,
        )
        if len({(other.tenant, other.task) for other in succeeded}) > 1:
            raise StrategiesError(
                "the return value is hidden, because another tenant or task has used the same id"
            )
        return read_result(
            self._app, task_id, job if isinstance(job, Job) else self.find({job}).get(job)
        )

    def _find_by_prefix(self, prefix: str) -> Job | None:
        """Return the job of the one UUID that begins with a text. Other ids must be exact: 12 is not 123.

        Only commands that change nothing accept a prefix. A cancel must never select another job because the intended
        one has ended.
        """
        if not SHORT_ID_PATTERN.fullmatch(prefix):
            return None
        search = self._start_search(self._scope.replace(id_prefix=prefix))
        uuids = sorted({job.id for job in search if UUID_PATTERN.fullmatch(job.id)})
        if len(uuids) > 1:
            raise JobNotFoundError(f"several ids begin with {prefix}: {format_names(uuids)}")
        return self.find(set(uuids)).get(uuids[0]) if uuids else None

    def _explain_absence(self, task_id: str) -> Explanation:
        """Return how a job that is not in the broker has ended, or raise JobNotFoundError with what is known."""
        try:
            ended = explain_outcome(self._app, task_id)
        except JobNotFoundError as error:
            if self._scope.queue:
                raise JobNotFoundError(
                    f"{error}. Or it is in another queue: only {self._scope.queue} was searched"
                ) from None
            if step := self._find_earlier_step(task_id):
                message = f"job {task_id} not found: the id {_describe_step(step)}"
                raise JobNotFoundError(message, step.workflow_id, step) from None
            raise
        # Celery gives the later steps the outcome of the one that has failed, and keeps that while it is retried.
        if ended.outcome == states.SUCCESS or not (step := self._find_earlier_step(task_id)):
            return ended
        if step.finished_at or ended.outcome != states.FAILURE:
            return replace(
                ended,
                description=f"{ended.description}. It {_describe_step(step)}",
                earlier_step=step,
            )
        return Explanation(_describe_step(step), [], earlier_step=step)

    def _find_earlier_step(self, result_id: str) -> Job | None:
        """Return a job of the workflow that has a group or a later step with a UUID, if a short search finds it."""
        if not UUID_PATTERN.fullmatch(result_id):
            return None
        # Each search reads only its first jobs, and a backlog must not hide the step that matters.
        decisive = ({JobState.FAILED}, {JobState.RUNNING})
        with suppress(TimeoutError):
            for group in (*decisive, set(JobState).difference(*decisive)):
                search = self._start_search(self._scope.replace(states=group), WORKFLOW_TIMEOUT)
                if step := find_earlier_step(self._app, self._store, search, result_id):
                    return step
        return None

    def _start_search(self, selector: JobSelector, max_seconds: float = math.inf) -> Search:
        timeout = min(max_seconds, self._deadline - time.monotonic())
        return Search(
            self._app, self._store, selector, timeout, thorough=self._deadline == math.inf
        )


def _list_others(job: Job, candidates: list[Job]) -> list[Job]:
    return [other for other in candidates[::-1] if other.fingerprint != job.fingerprint]


def _describe_step(step: Job) -> str:
    """Return a phrase about an id that belongs to the workflow of a job."""
    state = f"has failed with {step.failure.error}" if step.failure else f"is {step.state.value}"
    if step.state is JobState.SUCCEEDED:
        state = "has succeeded"
    if step.is_revoked:
        state += ", and is revoked"
    return f"belongs to the workflow {step.workflow_id}, whose job {format_task(step.task)} {step.id} {state}"


def _get_precedence(job: Job) -> tuple[bool, float, float]:
    """Return a sort key by which the job that speaks for an id comes last."""
    published_at = read_first_sent_at(parse_envelope(job.stored.raw))
    return not job.finished_at, published_at, job.since or 0
