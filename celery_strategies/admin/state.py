"""The state of queues and jobs, for application code such as a view or a periodic task."""

from __future__ import annotations

import os
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import NamedTuple
from uuid import UUID
from weakref import WeakSet

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded

from celery_strategies.admin.collect import get_own_priorities
from celery_strategies.admin.connection import REPLY_TIMEOUT, describe_errors
from celery_strategies.admin.jobs.cancel import Cancellation
from celery_strategies.admin.jobs.custom_states import add_custom_states
from celery_strategies.admin.jobs.search import Search, StoreSearch
from celery_strategies.admin.models import Job, JobSelector
from celery_strategies.admin.snapshot import JobState, get_percent
from celery_strategies.broker.connect import validate_broker, validate_server
from celery_strategies.broker.operations.audit import Actor
from celery_strategies.broker.operations.browse import QueuedMessage
from celery_strategies.broker.operations.lookup import Backlog, MoveWatcher, count_backlog
from celery_strategies.broker.operations.queries import get_bound_queues
from celery_strategies.cluster.stores import PartitionStore, open_partitions
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import read_settings, validate_name

__all__ = ("Backlog", "JobProgress", "QueueState")

#: The default for the time that a search may take, in seconds.
SEARCH_TIMEOUT = 10

#: The pytest plugin closes these when it changes an app's broker.
instances: WeakSet[QueueState] = WeakSet()


class JobProgress(NamedTuple):
    """How far a job has come.

    Attributes:
        state: Whether the job is running, is waiting, has failed, and so on.
        fraction: From 0 to 1, as the job has last passed it to `checkpoint()`, or else to Celery's `update_state()`.
            None if it has reported no progress.
        has_yielded: Whether the job has given up its slot at a checkpoint, and waits to resume.
        custom_state: The name that the job has passed to `update_state()`, unless it is one of Celery's own.
        is_revoked: Whether the job is revoked, or was cancelled while it ran, and has not stopped yet.
    """

    state: JobState
    fraction: float | None = None
    has_yielded: bool = False
    custom_state: str | None = None
    is_revoked: bool = False

    @property
    def percent(self) -> int | None:
        """The fraction as a whole number from 0 to 100, rounded down."""
        return None if self.fraction is None else get_percent(self.fraction)


class QueueState:
    """Answers an application's questions about its queues. It can also cancel a job, and needs no running worker.

    Create one next to your app, and share it between threads. It connects on first use, and again after a fork. Its
    methods block, so call them with `asyncio.to_thread` in a coroutine.

    Args:
        app: The Celery app, whose broker is asked.

    Raises:
        StrategiesError: From each method, if Redis is unreachable or refuses a command.
        ImproperlyConfigured: From each method, if the broker is not a supported Redis.

    Example:
        ```python
        queues = QueueState(app)

        if queues.get_backlog("exports", tenant="acme").total > 1000:
            raise TooManyExports
        ```
    """

    def __init__(self, app: Celery) -> None:
        self.app = app
        #: By process id, because a child must not use its parent's connection.
        self._stores: dict[int, PartitionStore] = {}
        self._tenant_header = ""
        instances.add(self)

    def get_backlog(self, queue: str, tenant: str | int | UUID | None = None) -> Backlog:
        """Count the jobs that wait in a queue, in any state. This takes one round trip, however many there are.

        On a cluster, it takes one for each partition of the queue.

        Args:
            queue: The queue name. A queue that does not exist has no jobs.
            tenant: Count only the jobs of this tenant or group.

        Returns:
            The counts. Jobs that stock workers have prefetched are not in them.

        Raises:
            ValueError: *tenant* is not a valid name.
        """
        name = _get_name(tenant)
        with self._connect() as store:
            priorities = get_own_priorities(self.app, store, queue)
            parts = [
                count_backlog(each, queue, priorities, name, self._tenant_header)
                for each in store.partitions.get_mapped(queue)
            ]
        return Backlog(*map(sum, zip(*parts, strict=True)))

    def get_job_states(
        self,
        task_ids: Iterable[str | UUID],
        *,
        queue: str | None = None,
        tenant: str | int | UUID | None = None,
        timeout: float = SEARCH_TIMEOUT,
    ) -> dict[str, JobState | None]:
        """Find out which of some jobs are still in the broker, and in what state.

        A job that exists throughout the call is always found, however it moves meanwhile, unless stock workers consume
        its queue too. The call reads the waiting messages once, for any number of ids, until it has found them all.
        So name the queue and the tenant if you know them.

        Args:
            task_ids: The ids of the jobs.
            queue: Look only in this queue. By default, look in all that the app, a worker or a producer has declared.
                Ruling out a job then takes a scan of all keys in Redis.
            tenant: Look only at the jobs of this tenant or group.
            timeout: In seconds.

        Returns:
            For each id as a string, a state that the job has had during the call. None means that the job has ended,
            or has not been published, as is true of a later step of a chain.

        Raises:
            TimeoutError: The search has not finished in time, so nothing is known about the missing jobs.
            StrategiesError: The queue is unknown.
            ValueError: *tenant* is not a valid name.
        """
        if isinstance(task_ids, (str, bytes)):
            raise TypeError("task_ids must be a list of ids, and not a single one")
        states: dict[str, JobState | None] = dict.fromkeys(map(str, task_ids))
        with self._connect() as store:
            locator = _Locator(self.app, store, queue, _get_name(tenant), timeout)
            for task_id, found in locator.find(states).items():
                states[task_id] = found.state if isinstance(found, Job) else found
        return states

    def get_position(
        self,
        task_id: str | UUID,
        *,
        queue: str | None = None,
        tenant: str | int | UUID | None = None,
        timeout: float = SEARCH_TIMEOUT,
    ) -> int | None:
        """Return a job's position among the queued jobs of its own tenant. It reveals nothing about other tenants.

        The position is an estimate: a job with a higher priority, or one that comes due, may still go first, and one
        that waits for a limit may be passed. In a queue that is spread over the partitions of a cluster, only the
        jobs of the same partition count.

        Args:
            task_id: The id of the job.
            queue: Look only in this queue.
            tenant: Look only at the jobs of this tenant or group. Pass it if the id comes from a user.
            timeout: In seconds.

        Returns:
            1 for the tenant's next job in its queue. None if the job is not queued: it is scheduled, is running, has
            ended, or belongs to another tenant.

        Raises:
            TimeoutError: The search has not finished in time.
            StrategiesError: The queue is unknown.
            ValueError: *tenant* is not a valid name.
        """
        with self._connect() as store:
            locator = _Locator(self.app, store, queue, _get_name(tenant), timeout)
            job = locator.find([str(task_id)]).get(str(task_id))
            if isinstance(job, Job) and isinstance(job.stored, QueuedMessage):
                return 1 + locator.count_jobs_ahead(job, job.stored)
        return None

    def get_progress(
        self,
        task_id: str | UUID,
        *,
        queue: str | None = None,
        tenant: str | int | UUID | None = None,
        timeout: float = SEARCH_TIMEOUT,
    ) -> JobProgress | None:
        """Return how far a job has come, whether it is running, waits to resume or to be retried, or has failed.

        For a job that is running or has yielded, the result backend is asked for its `update_state()` too. If the
        backend fails, or does not answer within three seconds, the result has only what the job's checkpoint says.

        Args:
            task_id: The id of the job.
            queue: Look only in this queue.
            tenant: Look only at the jobs of this tenant or group. Pass it if the id comes from a user.
            timeout: In seconds.

        Returns:
            None if the job has ended, has not been published, or belongs to another tenant.

        Raises:
            TimeoutError: The search has not finished in time.
            StrategiesError: The queue is unknown.
            ValueError: *tenant* is not a valid name.
        """
        with self._connect() as store:
            locator = _Locator(self.app, store, queue, _get_name(tenant), timeout)
            job = locator.read(str(task_id))
        if job is None:
            return None
        [job] = add_custom_states(self.app, [job], locator.deadline - time.monotonic())
        return JobProgress(
            job.state, job.progress, job.has_yielded, job.custom_state, job.is_revoked
        )

    def cancel(
        self,
        task_id: str | UUID,
        *,
        queue: str | None = None,
        tenant: str | int | UUID | None = None,
        terminate: bool = False,
        timeout: float = SEARCH_TIMEOUT,
    ) -> bool:
        """Cancel a job that waits or runs, as [`Jobs.cancel`][celery_strategies.admin.Jobs.cancel] does.

        A waiting job is removed. A running job stops at its next `checkpoint()`, and runs to its end if it has none.

        Args:
            task_id: The id of the job.
            queue: Look only in this queue.
            tenant: Look only at the jobs of this tenant or group. Pass it if the id comes from a user.
            terminate: Also end a running job by force, and wait up to five seconds for that.
            timeout: For the search, in seconds.

        Returns:
            Whether the job was cancelled. False if it has ended or failed, has not been published, or belongs to
            another tenant.

        Raises:
            TimeoutError: The search has not finished in time, so the job was not cancelled.
            StrategiesError: The queue is unknown, the job has task protocol 1 or a body that this app cannot read, or
                Redis has no room for the revoke of a running job. Also if the job was cancelled, but not terminated.
            ValueError: *tenant* is not a valid name.
        """
        task_id, name = str(task_id), _get_name(tenant)
        with self._connect() as store:
            job = _Locator(self.app, store, queue, name, timeout).read(task_id)
            if job is None or job.failure:
                return False
            selector = JobSelector(queue=queue, tenant=name, ids=[task_id])
            actor = Actor.for_current_user()
            result = Cancellation(self.app, store, actor, selector, terminate=terminate).apply(
                [job]
            )
        for reason in result.skipped:
            raise StrategiesError(f"job {task_id} was not cancelled: {reason}")
        for reason in result.not_terminated:
            raise StrategiesError(f"job {task_id} was cancelled, but not terminated: {reason}")
        return True

    def close(self) -> None:
        """Disconnect. The next call connects again."""
        if store := self._stores.pop(os.getpid(), None):
            store.partitions.close()

    @contextmanager
    def _connect(self) -> Iterator[PartitionStore]:
        """Yield this process's store, which stays open."""
        store = self._stores.get(os.getpid()) or self._open_store()
        with describe_errors(self.app, store):
            yield store

    def _open_store(self) -> PartitionStore:
        """Check the broker, and keep its store. Of several threads that do so at once, the first one's is kept."""
        connection, (settings, _) = self.app.connection_for_read(), read_settings(self.app.conf)
        validate_broker(connection)
        store = open_partitions(connection, REPLY_TIMEOUT).default
        store.connection.retry_stale = True
        store.connection.interruptions = (SoftTimeLimitExceeded,)
        self._tenant_header = settings.tenant_header
        with describe_errors(self.app, store):
            validate_server(store)
        if (kept := self._stores.setdefault(os.getpid(), store)) is not store:
            store.partitions.close()
        return kept


def _get_name(tenant: str | int | UUID | None) -> str | None:
    """Return a tenant's name as messages have it. An empty name must not stand for all tenants."""
    try:
        return None if tenant is None else validate_name(tenant)
    except ValueError as error:
        raise ValueError(f"a tenant {error}, got {tenant!r}") from None


class _Locator:
    """Finds jobs by their ids. ``broker/operations/lookup.py`` explains why it misses none."""

    def __init__(
        self,
        app: Celery,
        store: PartitionStore,
        queue: str | None,
        tenant: str | None,
        timeout: float,
    ) -> None:
        self._app, self._store, self._queue, self._tenant = app, store, queue, tenant
        self.deadline = time.monotonic() + timeout

    def _get_seconds_left(self) -> float:
        """Return the time until the deadline, or raise TimeoutError."""
        if (seconds := self.deadline - time.monotonic()) <= 0:
            raise TimeoutError
        return seconds

    def find(self, task_ids: Collection[str]) -> dict[str, Job | JobState]:
        """Return the jobs that exist. Of one that was only seen to move, return the state."""
        found: dict[str, Job | JobState] = {}
        is_certain = False
        while not is_certain and (
            missing := {each for each in task_ids if each and each not in found}
        ):
            seconds = self._get_seconds_left()
            selector = JobSelector(queue=self._queue, tenant=self._tenant, ids=missing)
            search = Search(self._app, self._store, selector, seconds)
            watchers = [MoveWatcher(part.store, missing, seconds) for part in search.parts]
            for job in self._iter_jobs(search):
                found.setdefault(job.id, job)
                if len(found) == len(task_ids):
                    return found
            moves = [watcher.read_moves() for watcher in watchers]
            self._get_seconds_left()  # Moves are recorded only until the deadline.
            is_certain = None not in moves
            for task_id, move in chain.from_iterable((each or {}).items() for each in moves):
                # A queue without fair share knows no tenant, although its messages may name one.
                is_own = self._tenant is None or move.tenant in (None, self._tenant)
                if is_own and self._queue in (None, move.queue):
                    found.setdefault(task_id, JobState(move.state))
        return found

    def read(self, task_id: str) -> Job | None:
        """Return a job with its message, if it exists. If it was only seen to move, look again."""
        while True:
            found = self.find([task_id]).get(task_id)
            if not isinstance(found, JobState):
                return found

    def _iter_jobs(self, search: Search) -> Iterator[Job]:
        """Yield the selected jobs. The caller must check the deadline afterwards."""
        yield from search.iter_running()
        for part in search.parts:
            yield from _iter_not_running(part, part.queues)
        if self._queue is None:
            # The search has looked only briefly for the queues that nobody but a producer knows.
            others = get_bound_queues(self._store, self._get_seconds_left()) - search.known_queues
            for part in search.parts:
                yield from _iter_not_running(part, others)

    def count_jobs_ahead(self, job: Job, message: QueuedMessage) -> int:
        """Return how many of its tenant's queued jobs go before a job."""
        selector = JobSelector(queue=job.queue, tenant=job.tenant)
        store = self._store.partitions.get(job.partition)
        search = StoreSearch(self._app, store, selector, self.deadline)
        own, count = message.job_list, 0
        lists = chain(search.iter_subqueues(job.queue), search.iter_kombu_lists(job.queue))
        for each in chain.from_iterable(lists):
            is_own = each.key == own.key
            if not is_own and (each.priority, each.order_in_tenant) >= (
                own.priority,
                own.order_in_tenant,
            ):
                continue
            length = message.jobs_ahead if is_own else each.length
            if each.tenant is not None:
                count += length if each.tenant == job.tenant else 0
            elif not search.get_tenant_header(job.queue):
                count += length
            else:  # The jobs of all tenants are mixed.
                for batch in search.reader.iter_list(each._replace(length=length)):
                    count += sum(
                        other.tenant == job.tenant for other in search.select(job.queue, batch)
                    )
        return count


def _iter_not_running(search: StoreSearch, queues: Collection[str]) -> Iterator[Job]:
    """Yield the selected jobs of one server, the failed ones last."""
    yield from search.scan_queued(queues)
    for queue in queues:
        yield from search.iter_failed(queue)
