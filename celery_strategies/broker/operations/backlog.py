"""Count a backlog."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from celery_strategies.broker.store import Store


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
