"""Cancel jobs: revoke them in Redis, so that none can start, and then remove those that wait."""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from celery import signals
from celery.exceptions import TaskRevokedError
from celery.states import REVOKED

from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.jobs.operation import MAX_ATTEMPTS, Operation, ProgressCallback
from celery_strategies.admin.jobs.search import Search, StoreSearch
from celery_strategies.admin.jobs.workflows import find_later_steps
from celery_strategies.admin.models import CancelResult, Job, JobSelector
from celery_strategies.admin.snapshot import UNFINISHED_STATES, JobState
from celery_strategies.broker.connection import ResponseError, is_out_of_memory
from celery_strategies.broker.constants import DERIVED_ID_PREFIX
from celery_strategies.broker.operations.editing import Edit, apply_edits
from celery_strategies.broker.operations.workers import Worker, get_workers
from celery_strategies.execution.failures import read_request
from celery_strategies.upstream.worker import REVOKE_RETENTION
from celery_strategies.utils import batched

#: The pools that cannot interrupt a job from outside.
UNINTERRUPTIBLE_POOLS = ("solo", "threads")
#: Seconds for which to wait for terminated jobs to end, and between two looks at them.
TERMINATION_TIMEOUT, POLL_INTERVAL = 5.0, 0.1
#: The number of task ids in one remote control command, and in one step of the work.
BATCH_SIZE = 1000


class Cancellation:
    """Cancel the jobs of an operation."""

    def __init__(self, operation: Operation, *, terminate: bool) -> None:
        self._operation, self._terminate = operation, terminate
        self._app, self._store, self._search = operation.app, operation.store, operation.search
        self._selector = self._search.selector
        self._workers: dict[str, Worker] = {}
        self._task_ids: set[str] = set()
        #: The ids of the jobs that are left alone, and of those that are revoked but cannot be removed.
        self._not_tasks: set[str] = set()
        self._unreadable: set[str] = set()
        #: The jobs that were running when they were last seen.
        self._running: set[str] = set()
        self._removed = 0
        self._has_imported = False
        #: The requests of removed jobs whose callers are told once Redis has room, and whether each has a result.
        self._unannounced: deque[tuple[Any, bool]] = deque()

    def run(self, dry_run: bool, on_progress: ProgressCallback | None) -> CancelResult:
        """Find the jobs, and cancel or only count them."""
        self._on_progress = on_progress
        if dry_run:
            running = [job for job in self._select(self._search) if job.state is JobState.RUNNING]
            obstacles = {job.id: self._get_obstacle(job) for job in running if self._terminate}
            return self._get_result(running, obstacles)
        with self._operation.audited():
            if self._selector.ids:
                self.apply(self._search)
            else:
                self._operation.run_with_records(lambda: self.apply(self._iter_twice()))
        warnings = self._operation.warnings
        for request, _ in self._unannounced:
            warnings["without a result, because Redis is still full"] += 1
            self._announce(request)
        running = self._find_running(self._running)
        # Not for our own running jobs: on the command, other workers would store REVOKED while they still run.
        self._broadcast(job.id for job in running if not job.worker)
        return self._get_result(running, self._terminate_jobs(running) if self._terminate else {})

    def _iter_twice(self) -> Iterable[Job]:
        """Yield the selected jobs, and then again those in the places to which workers may have moved one meanwhile."""
        yield from self._search
        yield from self._search.iter_running()
        for part, queue in self._search.places:
            if part.has_consumers(queue):
                scheduled = part.iter_set(queue, JobState.SCHEDULED, earliest_first=True)
                yield from chain.from_iterable(chain(scheduled, part.iter_set_aside(queue)))

    def apply(self, jobs: Iterable[Job]) -> None:
        """Revoke jobs as a search finds them, and then remove those that wait. They may have moved or started since."""
        task_ids, listed = list[str](), list[Job]()
        for batch in batched(self._select(jobs), BATCH_SIZE):
            self._revoke(batch)
            task_ids += [job.id for job in batch]
            listed += [job for job in batch if not job.stored.record]
        # A stock worker may take a job from Kombu's list first, and does not read the revokes in Redis.
        self._broadcast(job.id for job in listed if job.stored.job_list)
        # An operator may have moved a job into another of Kombu's lists.
        if moved := self._remove_waiting(listed):
            selector = self._select_again(moved, UNFINISHED_STATES)
            self._remove_waiting(list(Search(self._app, self._store, selector)))
        for left in batched(task_ids, BATCH_SIZE):
            for _ in range(MAX_ATTEMPTS):
                if not (left := self._remove_waiting(self._read_records(left))):
                    break

    def _select(self, jobs: Iterable[Job]) -> Iterable[Job]:
        """Yield the jobs that a revoke can stop, one for each id, and note the others."""
        for job in jobs:
            # A Kombu program knows no revokes, and its messages look like those of task protocol 1.
            if job.task is None or job.id.startswith(DERIVED_ID_PREFIX):
                self._not_tasks.add(job.id)
            elif job.id not in self._task_ids:
                self._task_ids.add(job.id)
                yield job

    def _revoke(self, jobs: Sequence[Job]) -> None:
        """Revoke jobs in every partition, since a retry may go to another."""
        if not self._has_imported and any(str(job.task) not in self._app.tasks for job in jobs):
            import_task_names(self._app)  # For their backends and signal receivers.
            self._has_imported = True
        later = set()
        if self._selector.root_id:  # A job that runs to its end publishes the next steps.
            later = {each for job in jobs for each in find_later_steps(self._app, job)}
        ttl, max_ids = REVOKE_RETENTION
        for part in self._search.parts:
            part.store.revoke(list(later), 2 * ttl, max_ids)  # That job may first run for hours.
            part.store.revoke([job.id for job in jobs], ttl, max_ids)
        self._operation.changed += len(jobs)
        # Only the first of them is ever published, and callers wait for the last.
        for task_id in later:
            self._app.backend.store_result(task_id, TaskRevokedError("cancelled"), REVOKED)

    def _select_again(self, task_ids: Collection[str], states: Collection[JobState]) -> JobSelector:
        """Return a selector for some of the jobs, in any queue."""
        selector, tenant = JobSelector(ids=task_ids, states=states), self._selector.tenant
        return selector.replace(tenant=tenant) if tenant else selector

    def _search_again(
        self, task_ids: Collection[str], states: Collection[JobState]
    ) -> list[StoreSearch]:
        """Return a new search for some jobs in each partition."""
        selector, parts = self._select_again(task_ids, states), self._search.parts
        return [StoreSearch(self._app, each.store, selector, math.inf) for each in parts]

    def _read_records(self, task_ids: Sequence[str]) -> list[Job]:
        """Return the unfinished jobs with these ids that have a record."""
        return [
            job
            for part in self._search_again(task_ids, UNFINISHED_STATES)
            for job in part.select_records(part.store.find_records(task_ids))
        ]

    def _remove_waiting(self, jobs: Sequence[Job]) -> list[str]:
        """Remove those of some revoked jobs that wait. Return the ids of those that have moved since they were read."""
        self._running.update(job.id for job in jobs if job.state is JobState.RUNNING)
        waiting = (job for job in jobs if job.state is not JobState.RUNNING)
        moved = [job.id for job in waiting if not self._remove(job)]
        if self._on_progress and jobs:
            self._on_progress(self._removed)
        return moved

    def _remove(self, job: Job) -> bool:
        """Remove a waiting job and tell its callers, if its body is verified. Return False if it has moved."""
        if (verified := read_request(self._app, job.stored.raw)) is None:
            self._unreadable.add(job.id)  # A worker may be able to read it, and to tell its chord.
            return True
        # First, so that the job stays if the backend is down. But only removing jobs makes room in a full Redis.
        has_result = not self._unannounced and self._store_result(verified[1])
        [[is_removed]] = apply_edits(self._store.partitions.get(job.partition), [Edit(job.stored)])
        if is_removed:
            self._removed += 1
            self._unannounced.append((verified[1], has_result))
        while self._unannounced and self._store_result(*self._unannounced[0], is_removed=True):
            self._announce(self._unannounced.popleft()[0])
        return is_removed

    def _store_result(
        self, request: Any, has_result: bool = False, is_removed: bool = False
    ) -> bool:
        """Store that a job is revoked. If it is removed, also tell its workflow. Return False if Redis is full."""
        backend: Any = (self._app.tasks.get(request.task) or self._app).backend
        task_id, error = str(request.id), TaskRevokedError("cancelled")
        try:
            if not has_result:
                backend.store_result(task_id, error, REVOKED, request=request)
            if is_removed and (request.chord or request.chain):
                # Unlike mark_as_revoked, this also ends the later steps of a chain, and a chord that waits for them.
                options = {"request": request, "call_errbacks": False, "state": REVOKED}
                backend.mark_as_failure(task_id, error, **options)
        except ResponseError as refusal:
            if not is_out_of_memory(refusal):
                raise
            return False
        return True

    def _announce(self, request: Any) -> None:
        """Send the signal and the event for a removed job."""
        task = self._app.tasks.get(request.task)
        fields: dict[str, Any] = {"terminated": False, "signum": None, "expired": False}
        signals.task_revoked.send(sender=task, request=request, **fields)
        if task is None or task.send_events:
            # Monitors list each sender as a worker, so all processes use one name.
            with self._app.events.default_dispatcher("cancel@strategies") as dispatcher:
                dispatcher.send("task-revoked", uuid=str(request.id), **fields)

    def _find_running(self, task_ids: Collection[str]) -> list[Job]:
        """Return those of some jobs that are running now."""
        jobs: dict[str, Job] = {}
        for part in self._search_again(task_ids, [JobState.RUNNING]) if task_ids else ():
            records = part.store.find_records(list(task_ids))
            jobs |= {job.id: job for job in part.select_records(records)}
            if missing := set(task_ids).difference(jobs):
                jobs |= {job.id: job for job in part.find_without_record((), missing)}
        return list(jobs.values())

    def _broadcast(self, task_ids: Iterable[str], *, terminate: bool = False) -> None:
        """Send Celery's ``revoke`` command. A stock worker does not read the revokes in Redis."""
        if self._app.conf.worker_enable_remote_control:
            for batch in batched(task_ids, BATCH_SIZE):
                self._app.control.revoke(batch, terminate=terminate)

    def _terminate_jobs(self, running: Sequence[Job]) -> dict[str, str | None]:
        """Terminate jobs, and wait until they have ended. Return for each id why the job has not, or None."""
        obstacles = {job.id: self._get_obstacle(job) for job in running}
        left = [job for job in running if obstacles[job.id] is None]
        self._broadcast([job.id for job in left], terminate=True)
        left = self._wait_for_end(left)
        # A process may handle SIGTERM, or be in a call that does not return to Python. A worker sends a signal only
        # while the process runs the job that the command names.
        pools = {job.id: worker.pool for job in left if (worker := self._get_worker(job))}
        if stubborn := [task_id for task_id, pool in pools.items() if pool == "prefork"]:
            self._app.control.revoke(stubborn, terminate=True, signal="SIGKILL")
            left = self._wait_for_end(left)
        for job in left:
            obstacles[job.id] = f"still running after {TERMINATION_TIMEOUT:g} s"
            if pools.get(job.id) == "asyncio":
                obstacles[job.id] = "the asyncio pool terminates only async def tasks"
        return obstacles

    def _wait_for_end(self, jobs: list[Job]) -> list[Job]:
        """Return those of some jobs that are still running after ``TERMINATION_TIMEOUT``."""
        deadline = time.monotonic() + TERMINATION_TIMEOUT
        while (
            jobs := self._find_running([job.id for job in jobs])
        ) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        return jobs

    def _get_obstacle(self, job: Job) -> str | None:
        """Return why a running job cannot be terminated, if that is known beforehand."""
        worker = self._get_worker(job)
        if worker and worker.pool in UNINTERRUPTIBLE_POOLS:
            return f"the {worker.pool} pool cannot terminate a job"
        if not self._app.conf.worker_enable_remote_control:
            return "remote control is disabled"
        if worker and not worker.is_alive:
            return "the worker sends no heartbeats"
        return None

    def _get_worker(self, job: Job) -> Worker | None:
        """Return the worker of a running job, unless that is a stock worker."""
        if job.stored.record is None:
            return None
        if (worker_id := job.stored.record.tag.worker_id) not in self._workers:
            store = self._store.partitions.get(job.partition)
            self._workers |= {each.id: each for each in get_workers(store, self._search.now)}
        return self._workers.get(worker_id)

    def _get_result(
        self, running: Sequence[Job], obstacles: Mapping[str, str | None]
    ) -> CancelResult:
        """Count the outcomes. *obstacles* has None for a terminated job."""
        not_terminated = Counter(filter(None, obstacles.values()))
        terminated = len(obstacles) - not_terminated.total()
        task_ids = self._task_ids - self._unreadable
        skipped = {
            "no task in the headers": self._not_tasks,
            "only revoked, because this app cannot read the body": self._unreadable,
        }
        return CancelResult(
            changed=len(task_ids),
            skipped={reason: len(jobs) for reason, jobs in skipped.items() if jobs}
            | self._search.left_out,
            unchanged_ids=sorted(set(self._selector.ids or ()) - task_ids),
            warnings=dict(self._operation.warnings),
            running=len(running) - terminated,
            terminated=terminated,
            not_terminated=dict(not_terminated),
        )
