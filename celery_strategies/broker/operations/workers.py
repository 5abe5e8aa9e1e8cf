"""Read the registered workers, and the jobs that they run."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from celery_strategies.broker.models import QueueOptions, StoredReservation, WorkerInfo
from celery_strategies.broker.store import Store


@dataclass(frozen=True)
class RunningJob(StoredReservation):
    """A job that a slot has reserved."""

    worker: str
    #: `alive`, `silent` or `dead`.
    worker_status: str
    started_at: float
    #: Whether it was acked when it started, as without ``acks_late``. It is then never requeued.
    is_acked: bool

    @property
    def worker_is_alive(self) -> bool:
        """If not, the job stays reserved until its worker returns, or a live worker recovers it."""
        return self.worker_status == "alive"


@dataclass(frozen=True, kw_only=True)
class RegisteredWorker(WorkerInfo):
    """A worker as of its last heartbeat."""

    id: str
    last_heartbeat: float
    is_alive: bool
    #: For a worker without a lease whose grace period has begun: when that ends, as Unix time.
    grace_ends_at: float | None
    #: For a silent worker: until when it keeps its locks and permits, as Unix time. See ``_presence.lua``.
    silent_until: float | None
    running_jobs: list[RunningJob]
    task_names: frozenset[str] = field(repr=False)

    @property
    def status(self) -> str:
        """`starting`, `alive`, `stopping`, `silent` or `dead`."""
        if self.silent_until:
            return "silent"
        if not self.is_alive:
            return "dead"
        if self.stopping:
            return "stopping"
        return "alive" if self.ready else "starting"

    def get_time_until_recovery(self, job: RunningJob, now: float) -> float:
        """Return within how many seconds another worker requeues or fails a job of this one, which has no lease.

        It can take the other worker one lease to find this one's expired. ``unregister.lua`` has the rule.
        """
        if not (job.is_acked or job.is_detached or (self.may_be_silent and not job.is_ordered)):
            return self.silent_until - now if self.silent_until else self.lease
        if self.grace_ends_at is None:
            return self.lease + self.lost_job_grace
        return max(0, self.grace_ends_at - now)


def get_workers(store: Store, now: float) -> list[RegisteredWorker]:
    """Return all registered workers, including silent ones, and dead ones that are not yet recovered."""
    keys = store.keys
    workers = []
    for member, score in dict(store.scan_items("ZSCAN", keys.workers)).items():
        worker_id = member.decode()
        lease_expiry = float(score) / 1000
        fields = dict(store.scan_items("HSCAN", keys.worker(worker_id)))
        info = WorkerInfo.parse(fields[b"info"]) if b"info" in fields else WorkerInfo(worker_id)
        lease_ms = float(fields.get(b"lease_ms") or 1000 * info.lease)
        is_missing = b"missing" in fields
        is_alive = now < lease_expiry and not is_missing
        silent_until, grace_end = 0, 0
        if now >= lease_expiry and not is_missing:
            silent_until, grace_end = store.run_script("read_silence", worker_id)
        held = [StoredReservation.parse(fields[slot]) for slot in fields if slot.isdigit()]
        jobs = [
            RunningJob(
                **vars(reservation),
                worker=info.name,
                worker_status="alive" if is_alive else "silent" if silent_until else "dead",
                started_at=reservation.delivery_tag.fetched_at,
                is_acked=reservation.delivery_tag.encode().encode() not in fields,
            )
            for reservation in held
        ]
        workers.append(
            RegisteredWorker(
                **vars(info),
                id=worker_id,
                last_heartbeat=lease_expiry - lease_ms / 1000,
                is_alive=is_alive,
                grace_ends_at=lease_expiry if is_missing else grace_end / 1000 or None,
                silent_until=silent_until / 1000 or None,
                running_jobs=jobs,
                task_names=_parse_task_names(fields.get(b"tasks", b"[]")),
            )
        )
    return workers


def get_worker_name(store: Store, worker_id: str) -> str:
    """Return a worker's node name, or its id if it is gone."""
    info = store.connection.execute("HGET", store.keys.worker(worker_id), "info")
    return WorkerInfo.parse(info).name if info else worker_id


@lru_cache(maxsize=16)
def _parse_task_names(encoded: bytes) -> frozenset[str]:
    """Return the tasks that a worker knows. Most workers have the same."""
    return frozenset(json.loads(encoded))


def count_slots(
    workers: Iterable[RegisteredWorker], options: Mapping[str, QueueOptions]
) -> Counter[str | None]:
    """Return the slots of each queue, and under None of all with tenants, as ``_slots.lua`` counts them."""
    slots = Counter[str | None]()
    highest = dict[str, float]()
    infos = [worker for worker in workers if not worker.stopping]
    for info in sorted(infos, key=lambda worker: -worker.consumer_priority):
        priority = info.consumer_priority
        served = [queue for queue in info.queues if highest.setdefault(queue, priority) == priority]
        slots.update(dict.fromkeys(served, info.slots))
        if any(options[queue].tenant_header for queue in served if queue in options):
            slots[None] += info.slots
    return slots
