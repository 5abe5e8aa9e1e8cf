"""The state of a whole broker, and of each partition of a cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property

from celery_strategies.admin.snapshot.jobs import (
    Activity,
    JobCounts,
    Task,
)
from celery_strategies.admin.snapshot.queues import Queue, TenantState
from celery_strategies.broker.models import (
    STARVATION_SECONDS,
    LimitId,
    Retention,
)
from celery_strategies.broker.operations.limits import Limit
from celery_strategies.broker.operations.queries import JobList
from celery_strategies.broker.operations.workers import Worker
from celery_strategies.errors import StrategiesError, suggest_name


@dataclass(frozen=True)
class Partition:
    """One partition of a cluster."""

    name: str
    #: ``host:port`` of its shard's primary. None if unknown.
    primary: str | None
    #: The known queues whose jobs producers publish here.
    queues: tuple[str, ...]
    #: The state of this partition alone. None if it is unreachable.
    snapshot: Snapshot | None
    #: Why the partition is unreachable.
    error: str | None = None
    #: For each queue that is now mapped elsewhere, the failed jobs whose results and chords no worker has updated yet.
    unreported: dict[str, int] = field(default_factory=dict)

    @property
    def workers(self) -> list[Worker]:
        """The live workers."""
        return [each for each in self.snapshot.workers if each.is_alive] if self.snapshot else []

    @property
    def counts(self) -> JobCounts:
        """The jobs of all its queues."""
        queues = self.snapshot.queues if self.snapshot else {}
        return JobCounts.add_up(queue.counts for queue in queues.values())

    @property
    def left_behind(self) -> dict[str, int]:
        """The number of jobs that still need a worker here, for each queue that has any but is now mapped elsewhere."""
        if self.snapshot is None:
            return {}
        totals = {}
        for name, unreported in self.unreported.items():
            counts = self.snapshot.queues[name].counts
            if total := counts.backlog + counts.scheduled + counts.running + unreported:
                totals[name] = total
        return totals


@dataclass(frozen=True)
class Snapshot:
    """The state of all workers, queues and limits at about the time ``now_ms``.

    On a cluster, the figures are the totals of all reachable partitions.
    """

    now_ms: int
    workers: list[Worker]
    queues: dict[str, Queue]
    #: The task limits that have running or throttled jobs, an override or a pause.
    task_limits: dict[LimitId, Limit]
    #: Sorted by name.
    tasks: dict[str, Task]
    retention: Retention
    #: The bytes that the failed jobs of all queues may take. On a cluster, that is for the default partition.
    failed_budget: int
    #: Empty on a single server. The default partition is first.
    partitions: dict[str, Partition] = field(default_factory=dict)
    #: The active overall limits, which count a tenant's jobs in all queues, by tenant.
    tenant_limits: dict[str, Limit] = field(default_factory=dict)

    @cached_property
    def tenant_pauses(self) -> dict[str, Limit]:
        """Those of ``tenant_limits`` that are paused."""
        return {name: limit for name, limit in self.tenant_limits.items() if limit.paused_until_ms}

    @cached_property
    def activity(self) -> Activity:
        """The total of all queues."""
        return Activity.add_up(queue.activity for queue in self.queues.values())

    def get_complete_queues(self) -> list[Queue]:
        """Return the queues whose partitions are all reachable. The figures of any other queue are too low."""
        unreachable = (each for each in self.partitions.values() if each.snapshot is None)
        incomplete = {name for each in unreachable for name in each.queues}
        return [queue for queue in self.queues.values() if queue.name not in incomplete]

    def count_partitions(self, queue: str) -> int:
        """Return the number of partitions to which a queue is mapped. It is 0 on a single server.

        Args:
            queue: The queue name.
        """
        return sum(queue in partition.queues for partition in self.partitions.values())

    def get_starving_behind(self, queue: Queue) -> list[str]:
        """Return the queues because of which a queue starves, or an empty list if it does not.

        A queue starves if its next job has not started for a minute, while all of its consumers use the ``priority``
        strategy, have no free slot, and run jobs of queues with a better rank.

        Args:
            queue: A queue of this snapshot.
        """
        if self.partitions:  # A spread queue starves as soon as it does in one partition.
            parts = filter(None, (each.snapshot for each in self.partitions.values()))
            found = (
                part.get_starving_behind(part.queues[queue.name])
                for part in parts
                if queue.name in part.queues
            )
            return next(filter(None, found), [])
        if queue.stalled_seconds < STARVATION_SECONDS:
            return []
        preferred: dict[str, None] = {}
        for worker in queue.consumers:
            busy = {job.queue for job in worker.running_jobs}
            names = [
                name for name in worker.queues[: worker.queues.index(queue.name)] if name in busy
            ]
            if (
                worker.strategy != "priority"
                or len(worker.running_jobs) < worker.slots
                or not names
            ):
                return []
            preferred.update(dict.fromkeys(names))
        return list(preferred)

    def get_partition_name(self, worker: Worker) -> str | None:
        """Return the partition that a worker serves, or None on a single server.

        Args:
            worker: A worker of this snapshot.
        """
        for name, partition in self.partitions.items():
            if partition.snapshot and any(each is worker for each in partition.snapshot.workers):
                return name
        return None

    def get_queue(self, name: str) -> Queue:
        """Return the queue with this name.

        Args:
            name: The queue name.

        Raises:
            StrategiesError: The queue is unknown. The message suggests a similar name.
        """
        if name not in self.queues:
            raise StrategiesError(f"unknown queue {name}; {suggest_name(name, self.queues)}")
        return self.queues[name]

    def select_queues(self, name: str | None) -> list[Queue]:
        """Return all queues if *name* is None, otherwise only the result of :meth:`get_queue`.

        Args:
            name: A queue name, or None.

        Raises:
            StrategiesError: The queue is unknown.
        """
        return list(self.queues.values()) if name is None else [self.get_queue(name)]

    def find_tenants(self, queue_name: str | None = None) -> list[tuple[Queue, TenantState]]:
        """Return tenants with their queues: paused ones first, then those with the most queued and running jobs.

        Args:
            queue_name: Include only this queue.
        """
        pairs = [
            (queue, tenant)
            for queue in self.select_queues(queue_name)
            if queue.has_tenants
            for tenant in queue.tenants.values()
        ]
        return sorted(
            pairs,
            key=lambda pair: (
                not pair[1].limit.paused_until_ms,
                -pair[1].backlog - pair[1].running,
            ),
        )

    def get_limits(self, queue: Queue, job_list: JobList) -> list[Limit]:
        """Return the queue, tenant and task limits that are known to apply to the jobs of a list.

        Args:
            queue: A queue of this snapshot.
            job_list: One of the queue's Kombu lists or subqueues.
        """
        limits = [queue.limit]
        if job_list.is_subqueue:
            limits += queue.tenants[job_list.tenant].limits
        if limit_id := job_list.throttled_by or job_list.blocked_by:
            limits.append(self.task_limits[limit_id])
        return limits

    def get_capacity(self, queue: Queue, job_list: JobList) -> float:
        """Return how many jobs of a list its limits allow to start now.

        Args:
            queue: A queue of this snapshot.
            job_list: One of the queue's Kombu lists or subqueues.
        """
        return min(limit.get_capacity(self.now_ms) for limit in self.get_limits(queue, job_list))

    def get_active_limits(self) -> list[Limit]:
        """Return the task limits in use and the active queue and tenant limits: pauses first, then by backlog."""
        limits = [*self.task_limits.values(), *self.tenant_limits.values()]
        for queue in self.queues.values():
            candidates = [queue.limit, *(tenant.limits[0] for tenant in queue.tenants.values())]
            limits += [limit for limit in candidates if limit.is_active]
        return sorted(
            limits,
            key=lambda limit: (
                not limit.paused_until_ms,
                -limit.backlog,
                -len(limit.running_jobs),
                limit.name,
            ),
        )

    def count_ready_jobs(self, queue: Queue) -> int:
        """Return how many jobs could start now, given enough slots. This is the signal for autoscaling.

        Due jobs and the jobs of dead workers are included, because it takes a running worker to requeue them.

        Args:
            queue: A queue of this snapshot.
        """
        orphaned = sum(not job.worker_is_alive for job in queue.running_jobs)
        if queue.options.single_active and orphaned < queue.counts.running:
            return 0
        ready = (
            queue.due
            + orphaned
            + sum(each.length for each in queue.kombu_lists if not each.blocked_by)
        )
        # Subqueues that share a limit compete for its capacity.
        capacities: dict[LimitId, float] = {}
        for subqueue in queue.subqueues:
            limits = self.get_limits(queue, subqueue)
            for limit in limits:
                if limit.id not in capacities:
                    capacities[limit.id] = limit.get_scaling_capacity(self.now_ms)
            startable = int(min(subqueue.length, *(capacities[limit.id] for limit in limits)))
            ready += startable
            for limit in limits:
                capacities[limit.id] -= startable
        if queue.options.single_active:
            ready = min(ready, 1)
        return int(min(ready, queue.limit.get_scaling_capacity(self.now_ms)))
