"""Cancel jobs. That is a revoke which is written straight to Redis, so that no worker has to receive it."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain

from celery import Celery
from celery.utils.functional import chunks

from celery_strategies.admin.jobs.operation import describe_selector
from celery_strategies.admin.jobs.search import DERIVED_ID_PREFIX, Search, StoreSearch
from celery_strategies.admin.models import CancelResult, Job, JobSelector
from celery_strategies.admin.snapshot import JobState
from celery_strategies.broker.operations import audit, queries
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.browse import ReservedMessage
from celery_strategies.cluster.control import REVOKE_RETENTION
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import StrategiesError

#: A failed job has ended already.
CANCELLABLE_STATES = frozenset(JobState) - {JobState.FAILED}
#: The pools that cannot interrupt a job from outside.
UNINTERRUPTIBLE_POOLS = ("solo", "threads")
#: Seconds for which to wait for terminated jobs to end, and between two looks at them.
TERMINATION_TIMEOUT, POLL_INTERVAL = 5.0, 0.1
#: The number of task ids in one call to Redis, and in one remote control command.
BATCH_SIZE = 1000


class Cancellation:
    """Revoke the jobs that a selector matches, and record that in the audit log.

    Raises:
        StrategiesError: The selector's queue is unknown, or it matches only failed jobs.
    """

    def __init__(
        self,
        app: Celery,
        store: PartitionStore,
        actor: Actor,
        selector: JobSelector,
        *,
        terminate: bool,
    ) -> None:
        if not (states := selector.get_states() & CANCELLABLE_STATES):
            raise StrategiesError("cancel does not apply to jobs that have failed")
        self._app, self._store, self._actor = app, store, actor
        self._selector, self._terminate = selector, terminate
        self._search = Search(app, store, replace(selector, states=states))
        self._workers = {each.id: each for part in self._search.parts for each in part.workers}
        self._skipped = Counter[str]()

    def run(self, *, dry_run: bool) -> CancelResult:
        """Find the jobs, and cancel or only count them."""
        if not dry_run:
            return self.apply(self._find())
        jobs = self._select(self._find())
        running = [job for job in jobs if job.state is JobState.RUNNING]
        obstacles = {job.id: self._get_obstacle(job) for job in running if self._terminate}
        return self._get_result([job.id for job in jobs], running, obstacles)

    def apply(self, jobs: Iterable[Job]) -> CancelResult:
        """Cancel jobs that a search has found. They may have moved or started since."""
        jobs = self._select(jobs)
        task_ids = self._store_revokes(jobs)
        details = describe_selector(self._selector)
        details.update(terminate=self._terminate or None, changed=len(task_ids))
        audit.add_entry(self._store, self._actor, "cancel jobs", details)
        # Read again, because no other job can start from now on.
        waiting = self._find_waiting([job for job in jobs if job.state is not JobState.RUNNING])
        running = self._find_running(task_ids)
        # On the command, workers may store REVOKED even for a job that runs or has ended. A stock worker needs it for
        # the jobs that it holds, though.
        told = waiting | {job.id for job in running if not job.worker}
        self._broadcast(filter(told.__contains__, task_ids))
        obstacles = self._terminate_jobs(running) if self._terminate else {}
        return self._get_result(task_ids, running, obstacles)

    def _find(self) -> Iterable[Job]:
        """Return the selected jobs, one for each id. Raise StrategiesError if Redis cannot keep that many revokes."""
        search = self._search
        capacity = min(part.store.get_revoke_capacity(*REVOKE_RETENTION) for part in search.parts)
        jobs: dict[str, Job] = {}
        # A job may start while the queues are searched.
        for job in chain(search, _iter_later(search)):
            jobs.setdefault(job.id, job)
            if len(jobs) > capacity:
                raise StrategiesError(
                    f"cannot cancel more than {capacity:,} jobs, the number of revokes that Redis keeps. "
                    "Select fewer, or delete those that wait"
                )
        self._protect_earlier_revokes(jobs, capacity)
        return jobs.values()

    def _protect_earlier_revokes(self, task_ids: Collection[str], capacity: int) -> None:
        """Raise StrategiesError if new revokes would push out that of a job which has not ended, and would then run."""
        room = capacity - len(task_ids)
        surplus = (queries.get_surplus_revokes(part.store, room) for part in self._search.parts)
        if dropped := set(chain.from_iterable(surplus)).difference(task_ids):
            selector = JobSelector(ids=dropped, states=CANCELLABLE_STATES)
            for job in Search(self._app, self._store, selector):
                raise StrategiesError(
                    f"Redis keeps {capacity:,} revokes, and would forget the revoke of job {job.id}, which has not "
                    "ended yet. Cancel the jobs later, or delete those that wait"
                )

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

    def _store_revokes(self, jobs: Sequence[Job]) -> list[str]:
        """Store revokes in every partition, since a retry may go to another. Return the ids that all have kept."""
        retention, max_records = REVOKE_RETENTION
        task_ids = [job.id for job in jobs]
        kept, due_at_ms = set(task_ids), max((job.eta_ms or 0 for job in jobs), default=0)
        for part in self._search.parts:
            # The script knows only the ETAs of the jobs that a worker has scheduled already.
            ttl = retention + max(0, math.ceil((due_at_ms - part.now_ms) / 1000))
            part.store.add_revoked(task_ids, ttl, max_records, part.queues)
            for batch in chunks(iter(task_ids), BATCH_SIZE):
                kept -= set(batch) - queries.find_revoked(part.store, batch)
        self._skipped["Redis has too many revokes"] = len(task_ids) - len(kept)
        return [each for each in task_ids if each in kept]

    def _search_again(self, task_ids: Collection[str]) -> list[StoreSearch]:
        """Return a new search for some jobs in each partition. Unlike a ``Search``, it scans no keys for queues."""
        if not task_ids:
            return []
        selector = JobSelector(
            queue=self._selector.queue, tenant=self._selector.tenant, ids=task_ids
        )
        return [
            StoreSearch(self._app, part.store, selector, math.inf) for part in self._search.parts
        ]

    def _find_waiting(self, jobs: Sequence[Job]) -> set[str]:
        """Return the ids of those of some jobs that still wait in their queues."""
        found: set[str] = set()
        for part in self._search_again([job.id for job in jobs]):
            part.queues = sorted({job.queue for job in jobs})
            for job in part.iter_queued():
                found.add(job.id)
                if len(found) == len(jobs):
                    return found
        return found

    def _find_running(self, task_ids: Collection[str]) -> list[Job]:
        """Return those of some jobs that are running now."""
        parts = self._search_again(task_ids)
        self._workers.update((each.id, each) for part in parts for each in part.workers)
        return list({job.id: job for part in parts for job in part.find_running()}.values())

    def _broadcast(self, task_ids: Iterable[str], *, terminate: bool = False) -> None:
        """Send Celery's ``revoke`` command, on which a worker stores the state ``REVOKED`` at once."""
        if self._app.conf.worker_enable_remote_control:
            for batch in chunks(iter(task_ids), BATCH_SIZE):
                self._app.control.revoke(batch, terminate=terminate)

    def _terminate_jobs(self, running: Sequence[Job]) -> dict[str, str | None]:
        """Terminate jobs, and wait until they have ended. Return for each id why the job has not, or None."""
        obstacles = {job.id: self._get_obstacle(job) for job in running}
        left = [job for job in running if obstacles[job.id] is None]
        self._broadcast([job.id for job in left], terminate=True)
        deadline = time.monotonic() + TERMINATION_TIMEOUT
        while (left := self._find_running([job.id for job in left])) and (
            time.monotonic() < deadline
        ):
            time.sleep(POLL_INTERVAL)
        for job in left:
            obstacles[job.id] = f"still running after {TERMINATION_TIMEOUT:g} s"
            if (worker := self._get_worker(job)) and worker.info.pool == "asyncio":
                obstacles[job.id] = "the asyncio pool terminates only async def tasks"
        return obstacles

    def _get_obstacle(self, job: Job) -> str | None:
        """Return why a running job cannot be terminated, if that is known beforehand."""
        worker = self._get_worker(job)
        if worker and worker.info.pool in UNINTERRUPTIBLE_POOLS:
            return f"the {worker.info.pool} pool cannot terminate a job"
        if not self._app.conf.worker_enable_remote_control:
            return "remote control is disabled"
        if worker and not worker.is_alive:
            return "the worker sends no heartbeats"
        return None

    def _get_worker(self, job: Job) -> queries.WorkerRecord | None:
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


def _iter_later(search: Search) -> Iterable[Job]:
    """Yield the running jobs as they are when the first one is asked for."""
    yield from search.iter_running()
