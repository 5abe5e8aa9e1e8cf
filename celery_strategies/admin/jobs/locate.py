"""Find jobs by their ids. ``broker/operations/lookup.py`` explains why none is missed."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import chain

from celery import Celery

from celery_strategies.admin.jobs.search import Search, StoreSearch
from celery_strategies.admin.models import Job, JobSelector
from celery_strategies.admin.snapshot import JobState
from celery_strategies.broker.operations.browse import QueuedMessage
from celery_strategies.broker.operations.lookup import MoveWatcher
from celery_strategies.broker.operations.queries import get_bound_queues
from celery_strategies.cluster.stores import PartitionStore

#: Seconds for which workers record moves at first. A search that has taken longer is repeated with more.
WATCH_SECONDS = 60


def locate_jobs(
    app: Celery, store: PartitionStore, selector: JobSelector, timeout: float
) -> dict[str, Job]:
    """Return the jobs that exist of a selector with ids. Raise TimeoutError after *timeout* seconds."""
    found, missing, start = dict[str, Job](), set(selector.ids or ()), time.monotonic()
    while (elapsed := time.monotonic() - start) < timeout:
        if not missing:
            return found
        search = Search(
            app, store, selector.replace(ids=missing), timeout - elapsed, thorough=False
        )
        seconds = min(timeout - elapsed, WATCH_SECONDS + 2 * elapsed)
        watchers = [MoveWatcher(part.store, missing, seconds) for part in search.parts]
        for job in _iter_jobs(search, start + timeout):
            found.setdefault(job.id, job)
            missing.discard(job.id)
            if not missing:
                return found
        missing &= {task_id for watcher in watchers for task_id in watcher.find_moved()}
    raise TimeoutError


def _iter_jobs(search: Search, deadline: float) -> Iterator[Job]:
    """Yield the selected jobs, the failed ones last. The caller must check the deadline afterwards."""
    yield from search.iter_running()
    queue = search.selector.queue
    for part in search.parts:
        if (
            queue and search.selector.tenant
        ):  # Where a polled job usually is, among no other tenant's.
            yield from part.scan_lists(queue, part.iter_subqueues(queue))
        yield from _iter_not_running(part, part.queues)
    if queue is None:  # A large database was not scanned for the queues that only a producer knows.
        bound = get_bound_queues(search.parts[0].store, deadline - time.monotonic())
        for part in search.parts:
            yield from _iter_not_running(part, sorted(bound.difference(part.queues)))


def _iter_not_running(search: StoreSearch, queues: list[str]) -> Iterator[Job]:
    """Yield the selected jobs of some queues in one partition."""
    yield from search.scan_queued(queues)
    if JobState.FAILED in search.states:
        yield from chain.from_iterable(map(search.iter_failed, queues))


def count_jobs_ahead(search: StoreSearch, job: Job, message: QueuedMessage) -> int:
    """Return how many of its tenant's queued jobs go before a job."""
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
