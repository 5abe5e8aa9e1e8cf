"""Find the job that an id stands for, and explain it."""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import replace

from celery import Celery

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import describe_errors
from celery_strategies.admin.explain import (
    Explanation,
    JobNotFoundError,
    explain_job,
    explain_outcome,
)
from celery_strategies.admin.formatting import format_names
from celery_strategies.admin.jobs.custom_states import add_custom_states
from celery_strategies.admin.jobs.search import SHORT_ID_PATTERN, UUID_PATTERN, Search
from celery_strategies.admin.jobs.workflows import WORKFLOW_TIMEOUT, find_workflow_id
from celery_strategies.admin.messages import read_first_sent_at
from celery_strategies.admin.models import Job, JobSelector
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.broker.operations.browse import parse_envelope
from celery_strategies.broker.partitions import PartitionStore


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
        search = self._start_search(self._scope.replace(ids=task_ids))
        candidates = sorted(search.locate(task_ids, find_all=False), key=_get_precedence)
        found = {
            job.id: job for job in candidates if self._scope.fingerprint or not job.is_superseded
        }
        jobs = add_custom_states(self._app, list(found.values()), self._deadline - time.monotonic())
        return {job.id: job for job in jobs}

    def explain(self, task_id: str, snapshot: Snapshot | None = None) -> Explanation:
        """Do the work of ``Client.explain``. A recent *snapshot* saves taking another."""
        with describe_errors(self._app, self._store):
            job = self.find({task_id}).get(task_id) or self._find_by_prefix(task_id)
            if job is None:
                return self._explain_absence(task_id)
            if not snapshot or any(queue.unlisted for queue in snapshot.queues.values()):
                snapshot = collect_snapshot(self._app, self._store, tenant=job.tenant)
            if job.queue not in snapshot.queues:
                snapshot = collect_snapshot(self._app, self._store, thorough=True)
            return replace(explain_job(self._store, snapshot, job), job=job)

    def _find_by_prefix(self, prefix: str) -> Job | None:
        """Return the job of the one UUID that begins with a text. Other ids must be exact: 12 is not 123."""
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
            return explain_outcome(self._app, task_id)
        except JobNotFoundError as error:
            if self._scope.queue:
                raise JobNotFoundError(
                    f"{error}. Or it is in another queue: only {self._scope.queue} was searched"
                ) from None
            if workflow_id := self._find_workflow_id(task_id):
                raise JobNotFoundError(
                    f"job {task_id} not found: the id belongs to the workflow {workflow_id}, "
                    "but to none of its jobs in the broker",
                    workflow_id,
                ) from None
            raise

    def _find_workflow_id(self, result_id: str) -> str | None:
        """Return the workflow that has a group or a later step with a UUID, if a short search finds it."""
        if UUID_PATTERN.fullmatch(result_id):
            with suppress(TimeoutError):
                search = self._start_search(self._scope, WORKFLOW_TIMEOUT)
                return find_workflow_id(self._app, self._store, search, result_id)
        return None

    def _start_search(self, selector: JobSelector, max_seconds: float = math.inf) -> Search:
        timeout = min(max_seconds, self._deadline - time.monotonic())
        return Search(
            self._app, self._store, selector, timeout, thorough=self._deadline == math.inf
        )


def _get_precedence(job: Job) -> tuple[bool, float, float]:
    """Return a sort key by which the job that speaks for an id comes last."""
    published_at = read_first_sent_at(parse_envelope(job.stored.raw))
    return not job.finished_at, published_at, job.since or 0
