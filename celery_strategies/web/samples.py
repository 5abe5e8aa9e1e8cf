"""Derive the samples of the history from consecutive snapshots. This module does no I/O."""

from __future__ import annotations

from heapq import nlargest
from typing import NamedTuple

from celery_strategies.admin import Snapshot
from celery_strategies.admin.latency import get_oldest
from celery_strategies.admin.snapshot import Activity, Latency
from celery_strategies.broker.usage.models import shorten_name
from celery_strategies.web.history import Sample, Subject

#: The history records only the busiest tenants and tasks: this many by their jobs, slots and throughput.
MAX_SAMPLED = 50
#: Snapshots that are further apart than this have a gap between them, as after the machine was suspended.
MAX_INTERVAL_SECONDS = 120


class _Reading(NamedTuple):
    """What one snapshot says about a subject."""

    waiting: int | None = None
    running: int | None = None
    latency: Latency | None = None
    activity: Activity | None = None
    slots: int | None = None


class SampleBuilder:
    """Remembers the previous snapshot, from whose counters throughput is the difference."""

    def __init__(self) -> None:
        self._readings: dict[Subject, _Reading] = {}
        self._queues: set[str] = set()
        self._partitions: set[str] = set()
        self._now_ms = 0

    def build(self, snapshot: Snapshot) -> dict[Subject, Sample]:
        """Return the samples of the broker, of each queue, and of the busiest tenants and tasks."""
        seconds = (snapshot.now_ms - self._now_ms) / 1000
        # A partition that becomes reachable brings its old counts into all totals.
        partitions = {name for name, each in snapshot.partitions.items() if each.snapshot}
        is_comparable = 0 <= seconds <= MAX_INTERVAL_SECONDS and partitions == self._partitions
        previous, self._partitions = self._readings if is_comparable else {}, partitions
        readings, samples = _read(snapshot), {}
        for subject, (waiting, running, latency, activity, slots) in readings.items():
            age = latency.seconds if latency and latency.is_known else None
            sample = Sample(waiting, running, age, follows_gap=subject not in previous, slots=slots)
            # A queue that appears brings its old counts into the totals of the broker and of tasks.
            if subject in previous and (subject.queue or self._queues == snapshot.queues.keys()):
                sample = _add_difference(sample, previous[subject].activity, activity, seconds)
            samples[subject] = sample
        self._readings, self._queues, self._now_ms = readings, set(snapshot.queues), snapshot.now_ms
        return samples


def _add_difference(
    sample: Sample, before: Activity | None, after: Activity | None, seconds: float
) -> Sample:
    """Add the attempts between two readings, unless no worker has counted them or the counters were reset."""
    if before is None or after is None or after.recent is None:
        return sample
    attempts = after.totals.attempts - before.totals.attempts
    failed = after.totals.failed - before.totals.failed
    if min(attempts, failed) < 0:
        return sample
    return sample._replace(seconds=seconds, attempts=attempts, failed=failed)


def _read(snapshot: Snapshot) -> dict[Subject, _Reading]:
    """Return the readings of the subjects that the history records."""
    queues = snapshot.queues.values()
    readings = {
        Subject(): _Reading(
            sum(queue.counts.waiting for queue in queues),
            sum(queue.counts.running for queue in queues),
            get_oldest(queue.latency for queue in queues),
            snapshot.activity,
            sum(worker.slots for worker in snapshot.workers if worker.is_alive),
        )
    }
    for queue in queues:
        readings[Subject(queue.name)] = _Reading(
            queue.counts.waiting,
            queue.counts.running,
            queue.latency,
            queue.activity,
            sum(worker.slots for worker in (*queue.consumers, *queue.standby)),
        )
        if untenanted := sum(job.tenant is None for job in queue.running_jobs):
            readings[Subject(queue.name, "")] = _Reading(0, untenanted)
    tenants = [pair for pair in snapshot.find_tenants() if pair[1].name is not None]
    for queue, tenant in (
        *nlargest(MAX_SAMPLED, tenants, key=lambda pair: pair[1].backlog + pair[1].running),
        *nlargest(MAX_SAMPLED, tenants, key=lambda pair: pair[1].running),
    ):
        readings[Subject(queue.name, shorten_name(tenant.name))] = _Reading(
            tenant.waiting, tenant.running, tenant.latency
        )
    for task in nlargest(
        MAX_SAMPLED, snapshot.tasks.values(), key=lambda task: task.activity.throughput or 0
    ):
        readings[Subject(task=task.name)] = _Reading(activity=task.activity)
    return readings
