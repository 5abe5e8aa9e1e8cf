"""The state of a queue and of its tenants."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property

from celery_strategies.admin.snapshot.jobs import (
    Activity,
    JobCounts,
    Latency,
)
from celery_strategies.broker.models import LimitId, QueueOptions
from celery_strategies.broker.operations.limits import Limit
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.operations.workers import RunningJob, Worker
from celery_strategies.broker.usage.models import Usage, UsageByTenant, UsageCounters


@dataclass(frozen=True)
class TenantState:
    """A tenant in one queue. Scheduled and failed jobs are not tracked by tenant."""

    #: None groups the jobs that have no tenant.
    name: str | None
    waiting: int
    throttled: int
    paused: int
    running: int
    weight: float
    #: Its limit in this queue, and its overall limit.
    limits: tuple[Limit, Limit]
    #: None if unknown.
    latency: Latency | None = None
    #: The tenant's part of ``Queue.usage``. None if it has none, or is not among the heaviest tenants.
    usage: Usage | None = None
    #: Like ``latency``, but only of the jobs that lack nothing but a slot.
    slot_wait: Latency | None = None

    @cached_property
    def limit(self) -> Limit:
        """The stricter of the two limits, with the longer of their pauses."""
        stricter = min(self.limits, key=lambda each: (each.room, -each.interval_ms))
        until_ms = max(each.paused_until_ms or 0 for each in self.limits)
        return replace(stricter, paused_until_ms=until_ms) if until_ms else stricter

    def get_capacity(self, now_ms: int) -> float:
        """Return how many more jobs both limits let start now."""
        return min(limit.get_capacity(now_ms) for limit in self.limits)

    @property
    def backlog(self) -> int:
        """The number of waiting, throttled and paused jobs."""
        return self.waiting + self.throttled + self.paused

    @property
    def sort_key(self) -> tuple[object, ...]:
        """Puts paused tenants first, then those with the most jobs, then those that have used the most."""
        used = self.usage.slot_seconds if self.usage else 0
        return not self.limit.paused_until_ms, -self.backlog, -self.running, -used, self.name or ""


@dataclass(frozen=True)
class StoppedSequence:
    """An ordered sequence that waits for an operator, because of ``strategies_stop_at_failure``."""

    queue: str
    #: The tenant or group, if any.
    tenant: str | None
    priority: int
    #: False while the worker of the sequence's first job is missing, so that the job's outcome is unknown.
    has_failed: bool

    @property
    def limit_id(self) -> LimitId:
        """The limit that a snapshot shows as blocking the sequence, as it does while a retry is delayed."""
        return LimitId("retry", self.queue, f"{self.priority}:{self.tenant or ''}")


@dataclass(frozen=True)
class Queue:
    """A queue with its jobs, tenants and consumers."""

    name: str
    options: QueueOptions
    counts: JobCounts
    #: Scheduled jobs whose ETA has passed, and that no worker has promoted yet.
    due: int
    #: The non-empty lists that producers publish to, one per priority.
    kombu_lists: list[JobList]
    subqueues: list[JobList]
    #: Those with jobs, usage, a weight override, a limit override or a pause. Paused ones first, then by backlog.
    tenants: dict[str | None, TenantState]
    running_jobs: list[RunningJob]
    #: The live workers with the highest consumer priority.
    consumers: list[Worker]
    #: The live workers with a lower consumer priority.
    standby: list[Worker]
    #: The name of the worker that holds the single active consumer lock.
    lock_holder: str | None
    limit: Limit
    activity: Activity
    activity_by_task: dict[str, Activity]
    #: The failed jobs that never started, and those whose failure no worker has recorded yet.
    failed_not_run: int
    #: How many failed jobs the retention has dropped.
    failed_dropped: int
    #: How many of the queue's jobs hold a unique or debounce key.
    unique_keys: int
    #: None if unknown.
    latency: Latency | None = None
    #: The age of the oldest job in each list that is not paused. On a cluster, see the partitions' snapshots.
    ages: dict[JobList, Latency | None] = field(default_factory=dict)
    #: For at least how many seconds the next job has been the same, although its limits let it start.
    stalled_seconds: float = 0
    #: In the last five minutes or so, or in the period that was passed to ``collect_snapshot``.
    usage: UsageByTenant = field(default_factory=UsageByTenant)
    usage_counters: UsageCounters = field(default_factory=UsageCounters)
    stopped_sequences: list[StoppedSequence] = field(default_factory=list)

    @property
    def has_tenants(self) -> bool:
        """Whether workers classify the jobs by tenant or group."""
        return self.options.tenant_header is not None

    @property
    def job_lists(self) -> list[JobList]:
        """All lists of queued jobs: Kombu's lists, then the subqueues."""
        return self.kombu_lists + self.subqueues

    @property
    def unclassified(self) -> int:
        """The number of jobs in Kombu's lists."""
        return sum(job_list.length for job_list in self.kombu_lists)

    @property
    def hidden_from_stock_workers(self) -> int:
        """The number of queued and scheduled jobs outside Kombu's lists."""
        return self.counts.scheduled + sum(subqueue.length for subqueue in self.subqueues)

    @cached_property
    def fair_shares(self) -> dict[str | None, float]:
        """How many of the running jobs each tenant would have under weighted max-min fairness."""
        demands = []
        for tenant in self.tenants.values():
            demand = max(0, tenant.running + min(tenant.waiting, tenant.limit.room))
            if demand:
                demands.append((demand, tenant))
        slots_left = float(self.counts.running)
        weight_left = sum(tenant.weight for _, tenant in demands)
        shares = {}
        # Smallest demand per weight first, so that an unused share passes to the remaining tenants.
        for demand, tenant in sorted(demands, key=lambda item: item[0] / item[1].weight):
            entitlement = slots_left * tenant.weight / max(tenant.weight, weight_left)
            shares[tenant.name] = min(demand, entitlement)
            slots_left -= shares[tenant.name]
            weight_left -= tenant.weight
        return shares
