"""Cancel jobs: revoke their ids in Redis, so that none can start, and then remove those that wait."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

from celery import signals
from celery.exceptions import TaskRevokedError
from celery.states import REVOKED
from celery.utils.functional import chunks

from celery_strategies.admin.connection import import_task_names
from celery_strategies.admin.jobs.locate import locate_jobs
from celery_strategies.admin.jobs.operation import Operation, ProgressCallback
from celery_strategies.admin.jobs.search import DERIVED_ID_PREFIX, StoreSearch
from celery_strategies.admin.jobs.workflows import find_later_steps
from celery_strategies.admin.models import CancelResult, Job, JobSelector
from celery_strategies.admin.snapshot import JobState
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.browse import ReservedMessage
from celery_strategies.broker.operations.editing import remove_message
from celery_strategies.broker.operations.workers import Worker
from celery_strategies.cluster.control import REVOKE_RETENTION
from celery_strategies.execution.failures import read_request

#: The pools that cannot interrupt a job from outside.
UNINTERRUPTIBLE_POOLS = ("solo", "threads")
#: Seconds for which to wait for terminated jobs to end, and between two looks at them.
TERMINATION_TIMEOUT, POLL_INTERVAL = 5.0, 0.1
#: The number of task ids in one remote control command.
BATCH_SIZE = 1000
#: How often to look for a job that is neither running nor removed. It may be moving, or a worker has discarded it.
MAX_SEARCHES = 4


class Cancellation:
    """Cancel the jobs of an operation."""

    def __init__(self, operation: Operation, *, terminate: bool) -> None:
        self._operation, self._terminate = operation, terminate
        self._app, self._store, self._search = operation.app, operation.store, operation.search
        self._selector = self._search.selector
        self._workers = {each.id: each for part in self._search.parts for each in part.workers}
        self._skipped = Counter[str]()
        self._unreadable: set[str] = set()

    def run(self, dry_run: bool, on_progress: ProgressCallback | None) -> CancelResult:
        """Find the jobs, and cancel or only count them."""
        jobs, self._on_progress = self._select(self._find()), on_progress
        if not dry_run:
            if any(str(job.task) not in self._app.tasks for job in jobs):
                import_task_names(self._app)  # For their backends and signal receivers.
            return self.apply(jobs)
        running = [job for job in jobs if job.state is JobState.RUNNING]
        obstacles = {job.id: self._get_obstacle(job) for job in running if self._terminate}
        return self._get_result([job.id for job in jobs], running, obstacles)

    def apply(self, jobs: Sequence[Job]) -> CancelResult:
        """Cancel jobs that a search has found. They may have moved or started since."""
        if self._selector.root_id:  # A job that runs to its end publishes the next steps.
            later = list({each for job in jobs for each in find_later_steps(self._app, job)})
            self._store_revokes(later, REVOKE_RETENTION[0])
            # Only the first of them is ever published, and callers wait for the last.
            for task_id in later:
                self._app.backend.store_result(task_id, TaskRevokedError("cancelled"), REVOKED)
        task_ids = [job.id for job in jobs]
        self._store_revokes(task_ids)
        self._operation.audit(changed=len(task_ids))
        self._remove_waiting(jobs)
        running = self._find_running(task_ids)
        # Not for our own running jobs: on the command, other workers would store REVOKED while they still run.
        self._broadcast(job.id for job in running if not job.worker)
        dropped = self._extend_revokes(running)
        self._skipped["Redis has too many revokes"] = len(dropped)
        self._skipped["only revoked, because this app cannot read the body"] = len(self._unreadable)
        task_ids = list(set(task_ids) - dropped - self._unreadable)
        obstacles = self._terminate_jobs(running) if self._terminate else {}
        return self._get_result(task_ids, running, obstacles)

    def _find(self) -> Iterable[Job]:
        """Return the selected jobs, one for each id. A second search finds those that have moved during the first."""
        search = self._search
        if search.selector.ids:
            return locate_jobs(self._app, self._store, search.selector, math.inf).values()
        again = (part.scan_queued(part.queues) for part in search.parts)
        jobs = {job.id: job for job in chain(search, *again)}
        return (jobs | {job.id: job for job in search.iter_running()}).values()

    def _select(self, jobs: Iterable[Job]) -> list[Job]:
        """Return the jobs that a revoke can stop, and count the others."""
        selected = []
        for job in jobs:
            # A Kombu program knows no revokes, and its messages look like those of task protocol 1.
            if job.task is None or job.id.startswith(DERIVED_ID_PREFIX):
                self._skipped["no task in the headers"] += 1
            else:
                selected.append(job)
        return selected

    def _store_revokes(self, task_ids: Sequence[str], extra_seconds: int = 0) -> None:
        """Store revokes in every partition, since a retry may go to another."""
        retention, max_records = REVOKE_RETENTION
        for part in self._search.parts:
            part.store.add_revoked(task_ids, retention + extra_seconds, max_records, part.queues)

    def _extend_revokes(self, running: Sequence[Job]) -> set[str]:
        """Make the revokes of running jobs outlast those of removed ones. Return the ids that Redis has not kept."""
        task_ids, parts = [job.id for job in running], self._search.parts
        # A slot may have fetched a job only to schedule it.
        delay = max((job.eta or 0 for job in running), default=0) - self._search.now
        self._store_revokes(task_ids, REVOKE_RETENTION[0] + max(0, int(delay)))
        kept = (queries.find_revoked(part.store, task_ids) for part in parts)
        return set(task_ids) - set.intersection(*kept)

    def _search_again(self, task_ids: Collection[str]) -> list[StoreSearch]:
        """Return a new search for some jobs in each partition. Unlike a ``Search``, it scans no keys for queues."""
        if not task_ids:
            return []
        selector = JobSelector(ids=task_ids)
        if self._selector.tenant:
            selector = selector.replace(tenant=self._selector.tenant)
        return [
            StoreSearch(self._app, part.store, selector, math.inf) for part in self._search.parts
        ]

    def _remove_waiting(self, jobs: Sequence[Job]) -> None:
        """Remove those of some revoked jobs that wait, wherever they are by now."""
        left, queues = {job.id for job in jobs}, {job.queue for job in jobs}
        for _ in range(MAX_SEARCHES):
            for part in self._search_again(left - {job.id for job in self._find_running(left)}):
                waiting = list(part.scan_queued(queues))
                self._broadcast(job.id for job in waiting)
                left -= {job.id for job in waiting if self._remove(job)} | self._unreadable
                if self._on_progress:
                    self._on_progress(len(jobs) - len(left))
                # An operator may have moved a job to any of these.
                queues.update(part.options)

    def _remove(self, job: Job) -> bool:
        """Remove a waiting job and tell its callers. Return False if it has moved, or its body cannot be verified."""
        assert not isinstance(job.stored, ReservedMessage)
        if (verified := read_request(self._app, job.stored.raw)) is None:
            self._unreadable.add(job.id)  # A worker may be able to read it, and to tell its chord.
            return False
        request, error = verified[1], TaskRevokedError("cancelled")
        task = self._app.tasks.get(request.task)
        backend: Any = (task or self._app).backend
        # First, so that the message stays if the backend is down. The rest is for whoever takes the message.
        backend.store_result(job.id, error, REVOKED, request=request)
        if not remove_message(self._store.partitions.get(job.partition), job.queue, job.stored):
            return False
        if request.chord or request.chain:
            # Unlike mark_as_revoked, this also ends the later steps of a chain, and a chord that waits for them.
            backend.mark_as_failure(
                job.id, error, request=request, call_errbacks=False, state=REVOKED
            )
        fields: dict[str, Any] = {"terminated": False, "signum": None, "expired": False}
        signals.task_revoked.send(sender=task, request=request, **fields)
        if task is None or task.send_events:
            # Monitors list each sender as a worker, so all processes use one name.
            with self._app.events.default_dispatcher("cancel@strategies") as dispatcher:
                dispatcher.send("task-revoked", uuid=job.id, **fields)
        return True

    def _find_running(self, task_ids: Collection[str]) -> list[Job]:
        """Return those of some jobs that are running now."""
        parts = self._search_again(task_ids)
        self._workers.update((each.id, each) for part in parts for each in part.workers)
        return list({job.id: job for part in parts for job in part.find_running()}.values())

    def _broadcast(self, task_ids: Iterable[str], *, terminate: bool = False) -> None:
        """Send Celery's ``revoke`` command. A stock worker does not read the revokes in Redis."""
        if self._app.conf.worker_enable_remote_control:
            for batch in chunks(iter(task_ids), BATCH_SIZE):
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
        assert isinstance(job.stored, ReservedMessage)
        return self._workers.get(job.stored.tag.worker_id) if job.stored.tag else None

    def _get_result(
        self, task_ids: Sequence[str], running: Sequence[Job], obstacles: Mapping[str, str | None]
    ) -> CancelResult:
        """Count the outcomes. *obstacles* has None for a terminated job."""
        not_terminated = Counter(filter(None, obstacles.values()))
        terminated = len(obstacles) - not_terminated.total()
        self._skipped["age unknown"] = len(self._search.unknown_age)
        return CancelResult(
            changed=len(task_ids),
            skipped=dict(+self._skipped),
            unchanged_ids=sorted(set(self._selector.ids or ()) - set(task_ids)),
            running=len(running) - terminated,
            terminated=terminated,
            not_terminated=dict(not_terminated),
        )
