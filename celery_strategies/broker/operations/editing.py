"""Remove and replace stored messages beside running workers.

Each job is changed by one atomic script, which first checks that the job is still where it was read. An operation
that is interrupted therefore loses and doubles nothing, and keeps the order of the remaining jobs.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice
from typing import NamedTuple, TypeAlias

from celery_strategies.broker.connection import REDIS_ERRORS, Argument
from celery_strategies.broker.constants import MAX_LREM_DEPTH
from celery_strategies.broker.models import LimitId, QueueSpec
from celery_strategies.broker.operations import queries
from celery_strategies.broker.operations.browse import (
    MAX_BATCH_BYTES,
    FailedMessage,
    MessageReader,
    QueuedMessage,
    ScheduledMessage,
)
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.store import Store

#: Jobs for each script call.
EDIT_BATCH_SIZE = 50
#: Seconds to wait while another caller holds a lease.
LEASE_RETRY_DELAY = 0.05
#: For how long a hold outlasts its last renewal.
HOLD_SECONDS = 30

StoredMessage: TypeAlias = QueuedMessage | ScheduledMessage | FailedMessage


class Edit(NamedTuple):
    """Remove a message, and optionally enqueue another in its place."""

    message: StoredMessage
    #: None deletes the job.
    replacement: bytes | None = None
    #: The queue at whose back the replacement goes. None treats it as a job of the same queue that has come due.
    queue: str | None = None
    priority: int = 0

    def encode(self) -> tuple[Argument | None, ...]:
        """Return the job's arguments for ``edit_jobs.lua``."""
        source: tuple[Argument, ...]
        match self.message:
            case QueuedMessage(raw, job_list):
                source = job_list.kind, job_list.priority, job_list.subqueue.encode(), raw
            case ScheduledMessage(priority=priority, member=member):
                source = "scheduled", priority, "", member
            case FailedMessage(priority=priority, entry_id=entry_id):
                source = "failed", priority, "", entry_id
        return *source, self.replacement, self.queue, self.priority


#: Returns the edits for a batch of messages.
Planner: TypeAlias = Callable[[Sequence[QueuedMessage]], list[Edit]]


class QueueEditor:
    """Apply edits to the messages of one queue.

    Args:
        store: The broker connection.
        queue: The queue name.
        on_applied: Called after each script call, with the number of jobs that it has changed.
    """

    def __init__(self, store: Store, queue: str, on_applied: Callable[[int], None]) -> None:
        self._store = store
        self._queue = queue
        self._on_applied = on_applied
        self._reader = MessageReader(store)
        self._token = uuid.uuid4().hex
        self._held: LimitId | None = None
        self._renew_at = 0.0

    def hold(self, limit: LimitId | None) -> None:
        """Keep the jobs of a queue or a tenant from starting while this editor works, in place of any held so far."""
        if limit != self._held:
            self.release_hold()
            self._held, self._renew_at = limit, 0.0
            self._renew_hold()

    def release_hold(self) -> None:
        """Let the jobs that this editor holds start again."""
        if self._held is not None:
            self._store.run_script("hold", self._held.encode(), 0)
        self._held = None

    def _renew_hold(self) -> None:
        """Extend the hold, if there is one, before it ends."""
        if self._held is not None and time.monotonic() >= self._renew_at:
            self._renew_at = time.monotonic() + HOLD_SECONDS / 10
            self._store.run_script("hold", self._held.encode(), 1000 * HOLD_SECONDS)

    def apply(self, edits: Iterable[Edit]) -> None:
        """Apply edits in order. A message in a list must be within ``MAX_LREM_DEPTH`` of its front."""
        for batch in _split(edits):
            self._renew_hold()
            arguments = chain.from_iterable(edit.encode() for edit in batch)
            self._on_applied(self._store.run_script("edit_jobs", self._queue, 0, *arguments))

    def edit_lists(self, lists: Sequence[JobList], plan: Planner) -> None:
        """Plan and apply the edits for one of Kombu's lists, or for the lists of one subqueue in fetch order.

        *plan* may see a message more than once. A long list of a queue with tenants must be classified first.
        """
        batches = chain.from_iterable(map(self._reader.iter_list, lists))
        edits = chain.from_iterable(map(plan, batches))
        if all(job_list.length <= MAX_LREM_DEPTH for job_list in lists):
            self.apply(list(edits))
        elif (first := list(islice(edits, EDIT_BATCH_SIZE + 1))) and not _can_apply_without_scan(
            first
        ):
            self.scan(lists[-1], sum(job_list.length for job_list in lists), plan)
        else:
            self.apply(first)

    def classify(self, queue: QueueSpec, count: int) -> None:
        """Move the first *count* new messages to their tenants' subqueues, or wait until workers have done so."""
        remaining = count
        while remaining > 0:
            moved = self._store.classify(f"operator {self._token}", queue)
            if moved is None:
                time.sleep(LEASE_RETRY_DELAY)
                lists = queries.get_kombu_lists(self._store, queue.name, queue.priorities)
                remaining = min(remaining, sum(job_list.length for job_list in lists))
            else:
                remaining = remaining - moved if moved else 0

    def scan(self, any_list: JobList, length: int, plan: Planner) -> None:
        """Pass through Kombu's list or a subqueue from its front, applying the edits. See ``lua/admin/_scans.lua``."""
        job_list = any_list
        if any_list.is_subqueue:
            place = self._queue, any_list.priority, any_list.subqueue
            job_list = any_list._replace(key=self._store.keys.jobs(*place), kind="jobs")
            self._run_scan_script("rewind_scan", job_list, MAX_LREM_DEPTH)
            due = any_list._replace(
                key=self._store.keys.due(*place), kind="due", length=MAX_LREM_DEPTH
            )
            self.edit_lists([due], plan)
        # Rewinding is free at the end of the list, but producers may be faster than the scan.
        remaining = 2 * length
        try:
            while remaining > 0 and (batch := self._reader.read_front(job_list)):
                remaining -= len(batch)
                edits = plan(
                    [QueuedMessage(raw, job_list, index) for index, raw in enumerate(batch)]
                )
                self.apply(edits)
                removed = {edit.message.raw for edit in edits}
                kept = next((raw for raw in reversed(batch) if raw not in removed), None)
                if kept and not self._run_scan_script("advance_scan", job_list, kept):
                    return
        except BaseException:
            # Stock workers cannot see the scanned jobs of Kombu's list.
            with suppress(*REDIS_ERRORS):
                self._store.close()  # The interrupted call may have left a reply unread.
                self._run_scan_script("rewind_scan", job_list, None)
            raise
        self._run_scan_script("rewind_scan", job_list, None)

    def _run_scan_script(self, name: str, job_list: JobList, argument: Argument | None) -> bool:
        """Repeat ``advance_scan`` or ``rewind_scan`` until it is done. Return False if it refuses the list."""
        place = job_list.kind, job_list.priority, job_list.subqueue.encode()
        while True:
            self._renew_hold()
            reply = self._store.run_script(name, self._queue, self._token, *place, argument)
            if reply == b"busy":
                time.sleep(LEASE_RETRY_DELAY)
            elif reply != b"more":
                return bool(reply == b"done")


def remove_message(store: Store, queue: str, message: StoredMessage) -> bool:
    """Delete a message at any depth, and return whether it was there. Unlike a scan, this moves no other message."""
    return bool(store.run_script("edit_jobs", queue, 1, *Edit(message).encode()))


def _can_apply_without_scan(edits: Sequence[Edit]) -> bool:
    """Return whether these are all edits of a list, and can be applied without a scan."""
    return len(edits) <= EDIT_BATCH_SIZE and all(
        isinstance(edit.message, QueuedMessage) and edit.message.jobs_ahead < MAX_LREM_DEPTH // 2
        for edit in edits
    )


def _split(edits: Iterable[Edit]) -> Iterator[list[Edit]]:
    """Yield batches of edits that are bounded in number and in bytes."""
    batch: list[Edit] = []
    size = 0
    for edit in edits:
        batch.append(edit)
        size += len(edit.message.raw)
        if len(batch) == EDIT_BATCH_SIZE or size >= MAX_BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
