"""The state of a limit."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from celery_strategies.admin.snapshot.jobs import (
    RunningJob,
)
from celery_strategies.broker.models import (
    LimitId,
)

#: How far back the unused part of a rate counts as demand for more slots.
UNUSED_RATE_WINDOW_MS = 10_000


@dataclass(frozen=True)
class Limit:
    """The limit of a task, queue or tenant. Every queue and tenant has one, which may restrict nothing."""

    id: LimitId
    #: For display, such as ``crm`` or ``acme in reports``.
    name: str
    #: The maximum number of running jobs, or None for unlimited. For a percent limit, its current value.
    concurrency: int | None
    #: The time between two starts, or 0 if there is no rate.
    interval_ms: float
    #: How many jobs the rate lets start at once.
    burst: int
    #: When the rate and a back-off allow the next start.
    available_at_ms: float
    paused_until_ms: int | None
    #: Whether an operator has set the concurrency or the rate.
    is_overridden: bool
    #: Until when a job's ``Backoff`` has suspended the limit.
    backoff_until_ms: int | None
    #: The sum of the costs of the started jobs, if each job has its own cost.
    total_cost: float | None
    #: The queued jobs that the limit applies to. Throttled jobs count only for their task limit.
    backlog: int
    running_jobs: list[RunningJob]
    #: The percentage of the slots from which the concurrency follows, if it is not a fixed number.
    percent: float | None = None
    #: Whether the concurrency is that of the tenant's plan.
    is_from_header: bool = False

    @property
    def is_active(self) -> bool:
        """Whether the limit has a concurrency, a rate or a pause."""
        return bool(self.concurrency or self.interval_ms or self.paused_until_ms)

    @property
    def room(self) -> float:
        """How many more jobs the concurrency allows. Negative if it is exceeded."""
        return math.inf if self.concurrency is None else self.concurrency - len(self.running_jobs)

    @property
    def is_full(self) -> bool:
        """Whether as many jobs are running as the concurrency allows."""
        return self.room <= 0

    def get_capacity(self, now_ms: int) -> float:
        """Return how many more jobs may start now. The result is infinite if nothing restricts them."""
        if max(self.available_at_ms, self.paused_until_ms or 0) > now_ms:
            return 0
        capacity = max(0, self.room)
        return min(capacity, self.burst) if self.interval_ms else capacity

    def get_scaling_capacity(self, now_ms: int) -> float:
        """Return how many additional slots could be kept busy under this limit.

        Unlike :meth:`get_capacity`, this ignores the jobs of dead workers, which a new worker would recover, and
        includes the starts that the rate has recently allowed but no slot has used. It also ignores a percentage,
        which allows more jobs with every slot that is added.
        """
        unused_ms = min(now_ms - self.available_at_ms, UNUSED_RATE_WINDOW_MS)
        unused_starts = int(unused_ms / self.interval_ms) if self.interval_ms else 0
        live_jobs = [job for job in self.running_jobs if job.worker_is_alive]
        relaxed = replace(self, running_jobs=live_jobs, burst=max(self.burst, unused_starts))
        if self.percent is not None:
            relaxed = replace(relaxed, concurrency=None)
        return relaxed.get_capacity(now_ms)
