"""Remove and replace stored jobs beside running workers.

Each job is changed by one atomic script, which first checks that the job is still as it was read. An operation that is
interrupted therefore loses and doubles nothing, and keeps the order of the remaining jobs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from celery_strategies.broker.connection import Argument
from celery_strategies.broker.operations.browse import MAX_BATCH_BYTES, StoredJob
from celery_strategies.broker.operations.queries import get_subqueue_index
from celery_strategies.broker.store import Store

#: The most jobs that one script call edits, and the most messages of Kombu's lists that it passes to reach them.
EDIT_BATCH_SIZE, MAX_DEPTH = 50, 50_000
#: The messages that one script call takes from Kombu's list, or returns to it.
ADOPT_BATCH_SIZE = 250


class Edit(NamedTuple):
    """Remove a job, and optionally enqueue a message in its place."""

    job: StoredJob
    #: None deletes the job.
    replacement: bytes | None = None
    #: The queue at whose back the replacement goes. None treats it as a job of the same queue that has come due.
    queue: str | None = None
    priority: int = 0
    #: Let a throttled job's ordered sequence wait as if the job were still there, or until ``end_holds``.
    holds: bool = False

    def encode(self) -> tuple[Argument | None, ...]:
        """Return the job's arguments for ``edit_jobs.lua``."""
        job, record = self.job, self.job.record
        source: tuple[Argument | None, ...]
        if record:
            seen = record.state.value if self.replacement is None else record.digest
            source = None, record.reference, seen
        else:
            source = job.job_list and job.job_list.priority, None, job.raw
        return job.queue, *source, self.replacement, self.queue, self.priority, int(self.holds)


def apply_edits(store: Store, edits: Iterable[Edit]) -> Iterator[list[bool]]:
    """Apply edits in order. After each script call, yield for each of its edits whether the job was still there."""
    for batch in _split(edits):
        arguments = chain.from_iterable(edit.encode() for edit in batch)
        yield list(map(bool, store.run_script("edit_jobs", *arguments)))
        store.return_jobs()


def _split(edits: Iterable[Edit]) -> Iterator[list[Edit]]:
    """Yield batches of edits whose cost is bounded."""
    batch: list[Edit] = []
    size = depth = 0
    for edit in edits:
        batch.append(edit)
        size, depth = size + len(edit.job.raw), depth + edit.job.jobs_ahead * (not edit.job.record)
        if len(batch) == EDIT_BATCH_SIZE or size >= MAX_BATCH_BYTES or depth >= MAX_DEPTH:
            yield batch
            batch, size, depth = [], 0, 0
    if batch:
        yield batch


def end_holds(store: Store, queue: str, tenant: str | None) -> None:
    """Let the ordered sequences of a queue, or of one tenant, go on whose first job an edit has removed."""
    for each in get_subqueue_index(store, queue, [tenant, None] if tenant else ()):
        if each.throttled_by:
            store.run_script("end_hold", queue, each.priority, each.subqueue.encode())


def adopt(store: Store, queue: str, priority: int, count: int) -> int:
    """Give records to the first *count* messages of one of Kombu's lists, as a worker does in a queue with tenants.

    Returns:
        How many of them are left, because Redis is full. A record takes more memory than a bare message.
    """
    while count > 0:
        moved, is_full = store.run_script("adopt", queue, priority, min(count, ADOPT_BATCH_SIZE))
        count = count - moved if moved else 0
        if is_full:
            break
    return count


def count_unadopted(store: Store, queue: str) -> int:
    """Return how many jobs of a queue :func:`unadopt` has ever returned."""
    return int(store.connection.execute("HGET", store.keys.state(queue), "unadopted") or 0)


def unadopt(store: Store, queue: str) -> None:
    """Return the adopted jobs of a queue without tenants to Kombu's lists, where stock workers see them."""
    for priority in {each.priority for each in get_subqueue_index(store, queue, [None])}:
        while store.run_script("unadopt", queue, priority, ADOPT_BATCH_SIZE):
            store.return_jobs()
