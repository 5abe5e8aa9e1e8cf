"""Find the jobs that a selector matches. Nothing is indexed, so a search reads the messages that could match."""

from __future__ import annotations

import heapq
import math
import re
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain, groupby
from typing import Any

from celery import Celery
from celery.utils.functional import chunks
from kombu import Queue

from celery_strategies.admin.collect import (
    find_declared_queues,
    get_own_priorities,
    mark_blocked,
    require_queue,
)
from celery_strategies.admin.messages import MessageSummary, summarize_message
from celery_strategies.admin.models import Job, JobFailure, JobSelector
from celery_strategies.admin.snapshot import QUEUED_STATES, JobState, get_queued_state
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import FailureCause, QueueOptions, UniqueTrailer
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.browse import (
    FailedMessage,
    Message,
    MessageReader,
    QueuedMessage,
    ReservedMessage,
    ScheduledMessage,
    get_fingerprint,
    parse_envelope,
)
from celery_strategies.broker.operations.limits import get_overrides
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.broker.queues import build_queue_options
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import read_settings

#: Subqueues whose lengths one pipeline reads.
SUBQUEUES_PER_READ = 100
#: The exception that Celery's failure path stores for a job that has not raised one itself.
ERRORS_BY_CAUSE = {
    FailureCause.WORKER_LOST: "WorkerLostError",
    FailureCause.NOT_REGISTERED: "NotRegistered",
    FailureCause.INVALID: "InvalidTaskError",
    FailureCause.REPORTED: "Reject",
}
#: The id of a message that has no task id begins with this.
DERIVED_ID_PREFIX = "message-"
#: Text that no JSON encoder escapes.
PLAIN_TEXT = re.compile(r"[A-Za-z0-9_.:-]+")
#: Captures the value of a field named ``id`` if that is a string, and else nothing.
ID_FIELD = re.compile(rb'"id": ?(?:"([^"]*)")?')


class Search:
    """One search of a single server, or of all partitions of a cluster.

    Args:
        app: The Celery app.
        store: The broker connection.
        selector: The jobs to find.
        timeout: Seconds after which the iterators raise TimeoutError.
        thorough: Scan even a large database for the queues that only producers know, unless there is a timeout.

    Raises:
        StrategiesError: The selector's queue is unknown.
    """

    def __init__(
        self,
        app: Celery,
        store: PartitionStore,
        selector: JobSelector,
        timeout: float = math.inf,
        *,
        thorough: bool = True,
    ) -> None:
        self.selector = selector
        deadline = time.monotonic() + timeout
        self.parts: list[StoreSearch] = []
        for each in store.partitions.get_all():
            try:
                self.parts.append(StoreSearch(app, each, selector, deadline))
            except ConnectionLost:
                # The jobs of one queue can be handled while a partition of other queues is down.
                if not self.parts or selector.queue is None or each.is_mapped(selector.queue):
                    raise
        self.now = self.parts[0].now
        if selector.queue is not None:
            require_queue(app, store, selector.queue)
            names = {selector.queue}
        else:
            names = find_declared_queues(app, store, thorough=thorough and timeout == math.inf)
            for part in self.parts:
                names.update(part.options, *(worker.queues for worker in part.workers))
        for part in self.parts:
            part.queues = sorted(names)
        self._was_rearranging = self._is_rearranging()

    @property
    def unknown_age(self) -> set[str]:
        """The fingerprints of the jobs that were left out only because their age is unknown."""
        return set[str]().union(*(part.unknown_age for part in self.parts))

    def may_have_missed_jobs(self) -> bool:
        """Return whether jobs may have passed from a list that was not read yet to one that was."""
        return self._was_rearranging or self._is_rearranging()

    def _is_rearranging(self) -> bool:
        """Return whether queued jobs are selected, and a classifier or another operator is moving them about."""
        return any(
            part.states & QUEUED_STATES and queries.is_rearranging(part.store, part.queues)
            for part in self.parts
        )

    def __iter__(self) -> Iterator[Job]:
        """Yield the selected jobs in the order that ``JobPage.jobs`` documents."""
        yield from self.iter_running()
        for part in self.parts:
            yield from part.iter_queued()
        yield from heapq.merge(
            *(
                part.iter_failed(queue)
                for part in self.parts
                if JobState.FAILED in part.states
                for queue in part.queues
            ),
            key=lambda job: job.since or 0,
            reverse=True,
        )

    def iter_running(self) -> Iterator[Job]:
        """Yield the selected running jobs, oldest first. Those of stock workers are found only by their ids."""
        jobs = [job for part in self.parts for job in part.find_running()]
        return iter(sorted(jobs, key=lambda job: job.started_at or math.inf))


class StoreSearch:
    """The part of a search that reads one partition, or a single server. It reads options and workers when created."""

    def __init__(
        self, app: Celery, store: PartitionStore, selector: JobSelector, deadline: float
    ) -> None:
        self._deadline = deadline
        self.app, self.store, self.selector = app, store, selector
        self.states = selector.get_states()
        self.now = queries.get_time(store)
        self.options = queries.get_queue_options(store)
        self.workers = get_workers(store, self.now)
        self.paused = {
            each.id for each in get_overrides(store, self.now).values() if each.paused_until
        }
        self._running = {
            job.delivery_tag: job for each in self.workers for job in each.running_jobs
        }
        #: The queues to search.
        self.queues: list[str] = []
        self.unknown_age: set[str] = set()
        self._fragments, self._plain_ids = _get_fragments(selector), _get_plain_ids(selector)
        self.reader = MessageReader(store, max(self._fragments, key=len, default=b""))
        self._tenant_headers: dict[str, str | None] = {}

    def has_consumers(self, queue: str) -> bool:
        """Return whether a live worker with ``-P strategies`` consumes a queue."""
        return any(worker.is_alive and queue in worker.queues for worker in self.workers)

    def iter_queued(self) -> Iterator[Job]:
        """Yield the selected jobs that are queued or scheduled, queue by queue."""
        for queue in self.queues:
            for lists in chain(self.iter_subqueues(queue), self.iter_kombu_lists(queue)):
                for batch in chain.from_iterable(map(self.reader.iter_list, lists)):
                    yield from self.select(queue, batch)
            for scheduled in self.iter_scheduled(queue):
                yield from self.select(queue, scheduled)

    def scan_queued(self, queues: Iterable[str]) -> Iterator[Job]:
        """Like :meth:`iter_queued`, but read each place only after those from which jobs move there."""
        for queue in queues:
            for scheduled in self.reader.scan_scheduled(queue):
                yield from self.select(queue, scheduled)
            yield from self.scan_lists(queue, self.iter_kombu_lists(queue))
            yield from self.scan_lists(queue, self.iter_subqueues(queue))

    def scan_lists(self, queue: str, groups: Iterable[list[JobList]]) -> Iterator[Job]:
        """Yield the selected jobs of some lists, missing none that stays in its list."""
        for job_list in chain.from_iterable(groups):
            for batch in self.reader.scan_list(job_list):
                yield from self.select(queue, batch)

    def find_running(self) -> list[Job]:
        """Return the selected running jobs."""
        jobs: list[Job] = []
        if JobState.RUNNING in self.states:
            for batch in self.reader.iter_reserved(self._may_have_selected_id):
                messages = [message for message in batch if message.tag or self.selector.ids]
                for queue, group in groupby(messages, self._get_queue):
                    jobs += self.select(queue, list(group))
        return jobs

    def _may_have_selected_id(self, raw: bytes) -> bool:
        """Return whether a message may match the selector's ids. A view that polls one job must not decode all."""
        found = ID_FIELD.findall(raw) if self._plain_ids else []
        # The id may also be a typed value or a number, or be only in the properties.
        return not found or b"" in found or not self._plain_ids.isdisjoint(found)

    def _get_queue(self, message: ReservedMessage) -> str:
        """Return a reserved message's queue. If only its routing key is known, assume that it is the selected one."""
        return message.queue if message.has_queue else self.selector.queue or message.queue

    def get_last_failure_ids(self) -> dict[str, str | None]:
        """Return the entry id of each queue's newest failed job, if the selector includes failed jobs."""
        if JobState.FAILED not in self.states:
            return {}
        return {queue: self.reader.get_last_failure_id(queue) for queue in self.queues}

    def iter_failed(self, queue: str) -> Iterator[Job]:
        """Yield the selected failed jobs of a queue, newest first."""
        for batch in self.reader.iter_failed(queue, newest_first=True):
            yield from self.select(queue, batch)

    def iter_scheduled(self, queue: str) -> Iterator[list[ScheduledMessage]]:
        """Yield batches of a queue's scheduled messages, if the selector includes them."""
        return self.reader.iter_scheduled(queue) if JobState.SCHEDULED in self.states else iter(())

    def iter_kombu_lists(self, queue: str) -> Iterator[list[JobList]]:
        """Yield each of Kombu's lists of a queue whose jobs could match, as a list of one."""
        if not self.states & QUEUED_STATES:
            return
        lists = queries.get_kombu_lists(
            self.store, queue, get_own_priorities(self.app, self.store, queue)
        )
        options = self.options.get(queue, QueueOptions())
        if options.single_active:
            lists = mark_blocked(lists, queries.get_subqueue_index(self.store, queue), options)
        yield from ([each] for each in lists if self._get_state(queue, each) in self.states)

    def iter_subqueues(self, queue: str) -> Iterator[list[JobList]]:
        """Yield the lists of each subqueue whose jobs could match, those of one tenant in the order of its jobs."""
        if not self.states & QUEUED_STATES:
            return
        index = queries.get_subqueue_index(self.store, queue)
        options = self.options.get(queue, QueueOptions())
        index = mark_blocked(index, index, options)
        candidates = [
            each
            for each in index
            # In a queue that had no tenants yet, the jobs of any tenant may be in the subqueue without one.
            if (self.selector.tenant in (None, each.tenant) or each.tenant is None)
            and self._get_state(queue, each) in self.states
        ]
        turns = {
            (each.priority, each.tenant): each.virtual_finish_time
            for each in index
            if not each.throttled_by
        }
        candidates.sort(
            key=lambda each: (
                each.tenant or "" if options.ordered else "",  # A group spans all priorities.
                each.priority,
                turns.get((each.priority, each.tenant), math.inf),
                each.tenant or "",
                not each.throttled_by,
            )
        )
        for part in chunks(iter(candidates), SUBQUEUES_PER_READ):
            lists = queries.measure_subqueues(self.store, queue, part)
            for _, group in groupby(lists, lambda each: (each.priority, each.subqueue)):
                yield list(group)

    def select(self, queue: str, messages: Sequence[Message]) -> list[Job]:
        """Return the selected jobs among some messages of a queue."""
        if time.monotonic() >= self._deadline:
            raise TimeoutError
        jobs = []
        for message in self._filter_by_text(messages):
            job = self._build_job(queue, message)
            if is_selected := self.selector.matches(job, self.now):
                jobs.append(job)
            elif is_selected is None:
                self.unknown_age.add(get_fingerprint(message.raw))
        jobs = [
            self._add_unique_key(job) if UniqueTrailer.may_be_in(job.stored.raw) else job
            for job in jobs
        ]
        revoked = queries.find_revoked(self.store, [job.id for job in jobs])
        return [replace(job, is_revoked=True) if job.id in revoked else job for job in jobs]

    def _add_unique_key(self, job: Job) -> Job:
        """Return a job with the state of its key, if it holds one. A debounced job gets its latest call and ETA."""
        trailer = UniqueTrailer.from_envelope(parse_envelope(job.stored.raw))
        record = queries.get_unique(self.store, trailer) if trailer else None
        if trailer is None or record is None:
            return job
        if record.pending:
            job = replace(
                job, arguments=summarize_message(parse_envelope(record.pending)).arguments
            )
        return replace(
            job,
            unique=trailer.mode,
            merged_calls=record.calls,
            eta=record.due_at or job.eta,
        )

    def _filter_by_text(self, messages: Iterable[Message]) -> Iterable[Message]:
        """Drop the messages that cannot match, which is far cheaper than decoding them."""
        for fragment in self._fragments:
            messages = [each for each in messages if fragment in each.raw]
        return [each for each in messages if self._may_have_selected_id(each.raw)]

    def count_queued(self, queue: str) -> int:
        """Return the number of a queue's queued and scheduled jobs in the selected states, without reading them."""
        groups = chain(self.iter_subqueues(queue), self.iter_kombu_lists(queue))
        count = sum(job_list.length for job_list in chain.from_iterable(groups))
        return count + (
            queries.count_scheduled(self.store, queue) if JobState.SCHEDULED in self.states else 0
        )

    def _get_state(self, queue: str, job_list: JobList) -> JobState:
        """Return the state of the jobs in a list."""
        return get_queued_state(queue, job_list, self.paused)

    def get_tenant_header(self, queue: str) -> str | None:
        """Return the header that names a job's tenant, according to the queue's workers or else to the app."""
        if queue not in self._tenant_headers:
            configured = build_queue_options(Queue(queue), read_settings(self.app.conf)[0])
            stored = self.options.get(queue, configured)
            self._tenant_headers[queue] = stored.tenant_header or configured.tenant_header
        return self._tenant_headers[queue]

    def _build_job(self, queue: str, message: Message) -> Job:
        """Describe a stored message."""
        summary = summarize_message(parse_envelope(message.raw))
        fields: dict[str, Any] = {"attempts": summary.retries, "eta": summary.eta}
        match message:
            case QueuedMessage(job_list=job_list):
                fields.update(state=self._get_state(queue, job_list), priority=job_list.priority)
            case ScheduledMessage(priority=priority, due_at=due_at):
                fields.update(state=JobState.SCHEDULED, priority=priority, eta=due_at)
            case ReservedMessage():
                # A stock worker also reserves jobs that it has not started.
                attempts = summary.retries + (message.tag is not None)
                fields.update(self._describe_reservation(message), attempts=attempts)
            case FailedMessage():
                fields.update(
                    state=JobState.FAILED,
                    priority=message.priority,
                    attempts=summary.retries + message.started,
                    worker=message.worker or None,
                    failure=_describe_failure(message),
                )
        fields.update(_describe_checkpoint(summary, fields["state"]))
        return Job(
            id=summary.task_id or DERIVED_ID_PREFIX + get_fingerprint(message.raw)[:12],
            root_id=str(summary.headers.get("root_id") or "") or summary.task_id,
            group_id=str(summary.headers.get("group") or "") or None,
            task=summary.task,
            queue=queue,
            tenant=summary.get_tenant(self.get_tenant_header(queue)),
            arguments=summary.arguments,
            sent_at=summary.sent_at,
            expires=summary.expires,
            last_error=None if isinstance(message, FailedMessage) else summary.last_error,
            stored=message,
            partition=self.store.partition,
            **fields,
        )

    def _describe_reservation(self, message: ReservedMessage) -> dict[str, object]:
        """Return the fields of a running job. A stock worker records neither its name nor the time."""
        fields: dict[str, object] = {"state": JobState.RUNNING, "priority": None}
        if tag := message.tag:
            names = (each.name for each in self.workers if each.id == tag.worker_id)
            fields.update(
                worker=next(names, tag.worker_id), started_at=tag.fetched_at_us // 1000 / 1000
            )
            if job := self._running.get(tag):
                fields.update(priority=job.priority)
        return fields


def _describe_checkpoint(summary: MessageSummary, state: JobState) -> dict[str, object]:
    """Return the fields of a job that come from its checkpoint."""
    if (checkpoint := summary.checkpoint) is None:
        return {}
    fields: dict[str, object] = {
        "progress": None if checkpoint.progress is None else min(1.0, checkpoint.progress),
        # Base64 takes four characters for three bytes.
        "checkpoint_bytes": len(checkpoint.state.rstrip("=")) * 3 // 4 or None,
    }
    # A job that has just resumed still has the message of its yield.
    if checkpoint.has_yielded and state not in (JobState.RUNNING, JobState.FAILED):
        fields.update(has_yielded=True, yielded_at=summary.due_at, attempts=summary.retries + 1)
    return fields


def _describe_failure(message: FailedMessage) -> JobFailure:
    """Return the failure of a failed job."""
    error = message.error or ERRORS_BY_CAUSE.get(message.cause, StrategiesError.__name__)
    failed_at = int(message.entry_id.partition("-")[0]) / 1000
    return JobFailure(error, message.reason, message.traceback or None, failed_at, message.started)


def _get_fragments(selector: JobSelector) -> list[bytes]:
    """Return texts that the message of every selected job contains."""
    ids = [selector.root_id, *(selector.ids or () if len(_get_plain_ids(selector)) == 1 else ())]
    # A UUID object is stored without its hyphens.
    names = [selector.task, selector.tenant, *(each.replace("-", " ") for each in ids if each)]
    return [max(PLAIN_TEXT.findall(name), key=len, default="").encode() for name in names if name]


def _get_plain_ids(selector: JobSelector) -> set[bytes]:
    """Return a selector's ids if each is a task id that is stored as it is written. Else return none."""
    ids = selector.ids or ()
    is_plain = all(
        PLAIN_TEXT.fullmatch(each) and not each.startswith(DERIVED_ID_PREFIX) for each in ids
    )
    return {each.encode() for each in ids} if is_plain else set()
