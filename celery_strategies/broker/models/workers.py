"""What a worker tells Redis about itself, and what it learns in return."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from celery_strategies.broker.models.queues import parse_known_fields
from celery_strategies.settings import MIN_HEARTBEAT_INTERVAL


@dataclass(frozen=True)
class WorkerInfo:
    """The description that a worker sends with each heartbeat."""

    name: str
    pid: int = 0
    #: Unix time in seconds. Where workers declare different queue options, the latest start wins.
    started_at: float = 0
    #: None for a Kombu consumer.
    pool: str | None = None
    #: See ``get_strategy_name``.
    strategy: str = "priority"
    #: Whether the strategy comes from ``--strategy`` or from a Kombu consumer's class, and not from an app's settings.
    has_own_strategy: bool = False
    consumer_priority: int = 0
    #: Whether the worker may take single active consumer locks, and its consumer priority counts.
    is_candidate: bool = True
    #: The duration of the worker's lease, in seconds.
    lease: float = 10
    #: Seconds after the lease for which the worker's jobs may still be running. See ``_presence.lua``.
    lost_job_grace: float = 0
    #: In seconds. With None, ``_registration.lua`` chooses it.
    heartbeat_interval: float | None = MIN_HEARTBEAT_INTERVAL
    #: In seconds. A standby worker polls once in three intervals.
    polling_interval: float = 1
    #: In rank order.
    queues: tuple[str, ...] = ()
    #: The rank of each queue that has one, even if the worker does not consume it at present.
    ranks: Mapping[str, int] = field(default_factory=dict)
    slots: int = 0
    #: False until a slot has started to fetch.
    ready: bool = False
    #: Whether a shutdown has begun.
    stopping: bool = False
    #: Whether a job's priority counts before the strategy.
    priority_across_queues: bool = False
    #: The header that names a job's tenant, if the worker has fair share. An excluded queue's options do not have it.
    #: They have no mark either, so scripts fetch from it as from any queue without tenants. This field lets its failed
    #: jobs and its history still name a tenant.
    tenant_header: str = ""
    #: How many jobs the history of each of the worker's queues has, and the tasks whose arguments are left out of it.
    history_size: int = 0
    private_tasks: tuple[str, ...] = ()
    #: The lease, in seconds, while the worker has a queue with a single active consumer, or a standby.
    short_lease: float | None = None
    #: The releases of this package and of Celery.
    release: str | None = None
    celery_release: str | None = None
    #: In seconds, for the tasks that have no time limits of their own.
    soft_time_limit: float | None = None
    time_limit: float | None = None
    #: The name of the Celery app. None for a Kombu consumer.
    app: str | None = None
    #: Whether that grace period applies to jobs that are not acked. Otherwise those are requeued with the lease.
    may_be_silent: bool = False
    #: The channel of the sidecar's subscription, if it has had one. See ``_presence.lua``.
    presence_channel: str = ""

    def encode(self) -> str:
        """Return the description as JSON."""
        return json.dumps(vars(self))

    @classmethod
    def parse(cls, text: str | bytes) -> WorkerInfo:
        """Parse the result of :meth:`encode`."""
        info = parse_known_fields(cls, text)
        for name in ("queues", "private_tasks"):
            info[name] = tuple(info.get(name, ()))
        return cls(**info)


@dataclass(frozen=True)
class LockState:
    """The single active consumer locks that a worker holds, and the queues on which the worker is a standby."""

    #: Fencing tokens by queue name.
    held: Mapping[str, int] = field(default_factory=dict)
    standby: tuple[str, ...] = ()


class HeartbeatReply(NamedTuple):
    """What a worker learns from a heartbeat."""

    #: Changes whenever the worker has had to register again.
    lease_id: int
    #: Changes whenever Redis has lost all data. 0 until a worker with slots has registered.
    epoch: int
    #: The names, by id, of workers whose lease has expired, and that are not silent.
    stale_workers: Mapping[str, str]
    locks: LockState
    #: The queues whose single active consumer is another worker.
    locked_by_others: list[str]
    #: Seconds until the next heartbeat.
    interval: float
    #: The most other consumers that any of the worker's queues has.
    competitors: int
    #: Whether the worker's reservations must be refreshed before that is next due.
    needs_refresh: bool
    #: Log lines about damaged and foreign keys that scripts have recently met.
    problems: list[str]
    #: The queues whose options have changed, and for which the worker must call ``unblock_tenants``.
    queues_to_unblock: list[str]
    #: For each worker that this heartbeat has found silent, by name: the seconds for which it may keep its permits.
    silent_workers: Mapping[str, float]


class Marker(Enum):
    """What the idle worker that gets a queue's marker must do."""

    #: Wake a slot.
    JOB = "job"
    #: Watch Kombu's lists, and wake a slot for the next message.
    WATCH = "watch"
    #: Plan the queue's next promotion, and watch.
    TIMER = "timer"


class PendingWork(NamedTuple):
    """Whether any of a worker's queues has work that may have no marker."""

    #: Jobs that wait for their ETA, for a rate or a pause, or in the outbox.
    has_timers: bool
    #: Failed or cancelled jobs that Celery has not been told of.
    has_unreported_jobs: bool
    #: Jobs in Kombu's lists or in subqueues.
    has_jobs: bool
    #: Messages in Kombu's lists, in a queue with tenants.
    has_unclassified_jobs: bool


class RecoveredJobs(NamedTuple):
    """How many of an unregistered worker's jobs were requeued, and how many were kept as failed."""

    requeued: int
    failed_jobs: int

    @classmethod
    def add_up(cls, batches: Sequence[RecoveredJobs]) -> RecoveredJobs:
        """Return the total of several batches."""
        return cls(
            sum(batch.requeued for batch in batches), sum(batch.failed_jobs for batch in batches)
        )
