"""Inspect individual jobs: find one by task id, or peek at the front of a queue."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from celery_strategies.admin.formatting import format_duration
from celery_strategies.admin.messages import MessageSummary, summarize_message
from celery_strategies.admin.snapshot import JobState, Snapshot
from celery_strategies.broker import browse
from celery_strategies.broker.batching import BATCH_SIZE, with_deadline
from celery_strategies.broker.models import DeliveryTag
from celery_strategies.broker.queries import JobList
from celery_strategies.broker.store import Store
from celery_strategies.errors import StrategiesError


class JobNotFoundError(StrategiesError):
    """The broker has no message with the given task id."""


class Position(NamedTuple):
    """The list that holds a queued job, and the number of jobs ahead of it in that list."""

    job_list: JobList
    jobs_ahead: int


@dataclass(frozen=True)
class Job:
    """A job that :func:`find_job` located."""

    state: JobState
    queue: str
    message: MessageSummary
    #: The state as a phrase that follows the task name, such as ``is scheduled to run in 10 min``.
    description: str
    #: Set for waiting, throttled and paused jobs.
    position: Position | None = None


@dataclass(frozen=True)
class JobPreview:
    """A job in the result of :func:`peek_jobs`."""

    task: str
    task_id: str | None
    state: JobState
    runtime_ms: int | None = None


def find_job(store: Store, snapshot: Snapshot, task_id: str, timeout: float = math.inf) -> Job:
    """Locate a job by scanning the broker's messages. A million messages take a few seconds.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        snapshot: A recent snapshot, which names the queues to search.
        task_id: The job's task id.
        timeout: Seconds after which to give up.

    Returns:
        The job and its state.

    Raises:
        JobNotFoundError: No message has this id.
        StrategiesError: The search timed out.
    """
    store = with_deadline(store, timeout)
    # Each search yields candidates. Running jobs are searched twice, because the job may start meanwhile.
    searches = (_search_running, _search_scheduled, _search_failed, _search_queued, _search_running)
    try:
        for search in searches:
            for job in search(store, snapshot, task_id):
                if job.message.task_id == task_id:
                    return job
    except TimeoutError:
        raise StrategiesError(
            f"the search timed out after {timeout:g} s; `celery strategies explain` has no time limit"
        ) from None
    raise JobNotFoundError(
        f"job {task_id} not found: it has finished, was never published, or went to another broker"
    )


def peek_jobs(
    store: Store, snapshot: Snapshot, queue_name: str, tenant: str | None = None, max_jobs: int = 5
) -> list[JobPreview]:
    """Preview the jobs at the front of a queue without consuming them.

    Args:
        store: A connection from :func:`~celery_strategies.admin.connect`.
        snapshot: A recent snapshot.
        queue_name: The queue.
        tenant: Include only this tenant's jobs.
        max_jobs: The maximum number of running jobs, and of queued jobs.

    Returns:
        Running jobs, followed by the first jobs of the list that is served next.

    Raises:
        StrategiesError: The queue is unknown.
    """
    queue, previews = snapshot.get_queue(queue_name), []
    for job in [job for job in queue.running_jobs if tenant in (None, job.tenant)][:max_jobs]:
        envelope, _ = store.get_reserved_message(job.delivery_tag)
        if envelope:  # The job may have finished since the snapshot.
            message, runtime_ms = summarize_message(envelope), snapshot.now_ms - job.started_at_ms
            previews.append(JobPreview(message.task, message.task_id, JobState.RUNNING, runtime_ms))
    job_list = queue.next_list if tenant is None else queue.next_list_by_tenant.get(tenant)
    if job_list:
        [envelopes] = browse.peek_messages(store, [job_list], max_jobs)
        state = snapshot.get_state(queue, job_list)
        previews += [
            JobPreview(message.task, message.task_id, state)
            for message in map(summarize_message, envelopes)
        ]
    return previews


def measure_latencies(store: Store, lists: Sequence[JobList], now_ms: int) -> dict[JobList, float]:
    """Return the seconds that each list's next job has been queued, since it was published or became due.

    A list is omitted if it is empty, or if its next message has no timestamp.
    """
    latencies = {}
    for job_list, envelopes in zip(lists, browse.peek_messages(store, lists, 1), strict=True):
        for message in map(summarize_message, envelopes):
            if message.sent_at is not None:
                latencies[job_list] = max(0, now_ms / 1000 - max(message.sent_at, message.eta or 0))
    return latencies


def _get_search_bytes(task_id: str) -> bytes:
    """Return a task id, or of a UUID only the last group, because Kombu stores ``UUID`` objects without hyphens."""
    parts = task_id.split("-")
    return (parts[-1] if [len(part) for part in parts] == [8, 4, 4, 4, 12] else task_id).encode()


def _search_running(store: Store, snapshot: Snapshot, task_id: str) -> Iterator[Job]:
    """Yield the reserved jobs whose message contains a task id."""
    for envelope, queue, tag in browse.search_reserved(store, _get_search_bytes(task_id)):
        description = _describe_reservation(store, snapshot, tag)
        yield Job(JobState.RUNNING, queue, summarize_message(envelope), description)


def _describe_reservation(store: Store, snapshot: Snapshot, tag: DeliveryTag | None) -> str:
    """Describe which worker holds a job, and what happens to the job if that worker is dead."""
    if tag is None:
        return "is reserved by a stock worker"
    worker = next((worker for worker in snapshot.workers if worker.id == tag.worker_id), None)
    if worker and not worker.is_alive:
        _, acked_early = store.get_reserved_message(tag)
        return f"was running on {worker.name}, which is dead. " + (
            "The job was acknowledged when it started, so it becomes a dead letter"
            if acked_early
            else "Any live worker with -P strategies requeues the job"
        )
    runtime = format_duration(snapshot.now_ms / 1000 - tag.fetched_at_us / 1_000_000)
    return f"has been running on {worker.name if worker else tag.worker_id} for {runtime}"


def _search_scheduled(store: Store, snapshot: Snapshot, task_id: str) -> Iterator[Job]:
    """Yield the scheduled jobs whose message contains a task id."""
    for queue in snapshot.queues:
        for envelope, due_at_ms in browse.search_scheduled(
            store, queue, _get_search_bytes(task_id)
        ):
            delay = format_duration((due_at_ms - snapshot.now_ms) / 1000)
            description = f"is scheduled to run in {delay}"
            yield Job(JobState.SCHEDULED, queue, summarize_message(envelope), description)


def _search_failed(store: Store, snapshot: Snapshot, task_id: str) -> Iterator[Job]:
    """Yield all dead letters, as candidates for a task id."""
    for queue in snapshot.queues.values():
        if queue.counts.failed:
            for record in browse.iter_dead_letters(store, queue.name, BATCH_SIZE):
                message = summarize_message(record.envelope)
                description = f"has failed and is a dead letter: {record.reason}"
                yield Job(JobState.FAILED, queue.name, message, description)


def _search_queued(store: Store, snapshot: Snapshot, task_id: str) -> Iterator[Job]:
    """Yield the waiting, throttled and paused jobs whose message contains a task id."""
    for queue in snapshot.queues.values():
        for job_list in queue.job_lists:
            for envelope, jobs_ahead in browse.search_list(
                store, job_list, _get_search_bytes(task_id)
            ):
                message, state = summarize_message(envelope), snapshot.get_state(queue, job_list)
                description = f"is {state.value} (priority {job_list.priority})"
                # A job with an ETA becomes scheduled only once a worker has fetched it.
                if message.eta and (delay := message.eta - snapshot.now_ms / 1000) > 0:
                    description += f", and is due in {format_duration(delay)}"
                yield Job(state, queue.name, message, description, Position(job_list, jobs_ahead))
