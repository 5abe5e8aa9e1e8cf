"""Count a backlog, and notice the moves of the jobs that a search is looking for.

No index leads from a task id to its message, so a search reads the places where jobs are, one after the other. A job
that stays in its place is found. One that moves could be missed, as when a slot fetches it from a list that the search
has yet to read. Three rules prevent that:

- The search reads the places in the order in which jobs pass through them: reserved, scheduled, Kombu's lists,
  subqueues, failed. A job that moves forward is found in one place or the other.
- The only moves backward are out of a list, by a fetch or by ``_etas.lua``. Those scripts record the move, and the
  search is repeated for that job.
- An operator can move jobs in any direction. The search is then repeated.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from typing import NamedTuple

from celery_strategies.broker.store import Store

#: The task ids of one script call.
BATCH_SIZE = 500


class Backlog(NamedTuple):
    """The jobs that wait in a queue, or those of one tenant. Running and failed jobs are not among them.

    Attributes:
        queued: The jobs that wait for a slot, a limit, the end of a pause, or an earlier job of their sequence. A job
            with an ETA is one of them until a worker has set it aside.
        scheduled: The jobs that wait for their ETA or their retry, or are debounced.
        unsorted: For a tenant, the new messages that were not looked at, and so may be anybody's. It is 0 unless over
            1,000 messages, or 1 MB of them, wait for a worker to sort them by tenant.
    """

    queued: int
    scheduled: int
    unsorted: int = 0

    @property
    def total(self) -> int:
        """The queued and the scheduled jobs."""
        return self.queued + self.scheduled


def count_backlog(
    store: Store, queue: str, priorities: Iterable[int], tenant: str | None, tenant_header: str
) -> Backlog:
    """Count a backlog in one round trip. *tenant_header* applies unless the queue's workers have declared one."""
    digits = "".join(map(str, priorities))
    return Backlog(*store.run_script("count_backlog", queue, digits, tenant, tenant_header))


class MoveWatcher:
    """Makes scripts record the moves of some jobs, for some seconds from its creation on."""

    def __init__(self, store: Store, task_ids: Collection[str], seconds: float) -> None:
        self._store, self._task_ids = store, list(task_ids)
        self._deadline = time.monotonic() + seconds
        self._edits, self._moves = self._read(seconds)

    def _read(self, seconds: float) -> tuple[set[bytes], list[bytes]]:
        """Keep the keys for some time. Return the marks of operators' edits, and the last move of each job."""
        edits, moves = set(), []
        for start in range(0, len(self._task_ids), BATCH_SIZE):
            batch = self._task_ids[start : start + BATCH_SIZE]
            edit, *values = self._store.run_script("begin_lookup", int(1000 * seconds) + 1, *batch)
            edits.add(edit)
            moves += values
        return edits, moves

    def find_moved(self) -> set[str]:
        """Return the jobs that have moved, or all if some moves may not have been recorded."""
        edits, moves = self._read(0)
        # The mark also changes if its key has expired, or Redis has lost it.
        is_unsure = len(edits | self._edits) > 1 or time.monotonic() >= self._deadline
        changes = zip(self._task_ids, self._moves, moves, strict=True)
        return {task_id for task_id, before, after in changes if is_unsure or before != after}
