"""Describe the registered workers, for a snapshot or for a liveness probe."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from celery_strategies.admin.snapshot import RunningJob, Worker
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import QueueOptions
from celery_strategies.broker.operations import diagnostics, queries
from celery_strategies.broker.operations.queries import WorkerRecord
from celery_strategies.cluster.stores import PartitionStore


def find_live_workers(store: PartitionStore, name: str) -> list[Worker]:
    """Return the live workers with a node name. This reads no queues, so it is cheap enough for probes.

    Fails if Redis refuses writes, because healthy workers then cannot send heartbeats and would appear dead.
    """
    failure = None
    for each in _iter_stores_for_probe(store):
        try:
            diagnostics.probe_writes(each)
            records = queries.get_workers(each, queries.get_time_ms(each), name)
        except ConnectionLost as error:
            failure = error  # The worker may be in a partition that works.
            continue
        if workers := [build_worker(record) for record in records if record.is_alive]:
            return workers
    if failure is not None:
        raise failure
    return []


def _iter_stores_for_probe(store: PartitionStore) -> Iterator[PartitionStore]:
    """Yield the stores of all partitions. The default one, which may be down, is asked for the former ones last."""
    yield from store.partitions.get_mapped()
    yield from store.partitions.get_former()


def build_worker(record: WorkerRecord) -> Worker:
    """Return the snapshot's description of a registered worker."""
    info = record.info
    jobs = [
        RunningJob(
            tag, info.name, record.is_alive, queue, tenant, limits, tag.fetched_at_us // 1000
        )
        for tag, queue, tenant, limits, _ in record.reservations
    ]
    return Worker(
        id=record.id,
        name=info.name,
        last_heartbeat_ms=record.last_heartbeat_ms,
        is_alive=record.is_alive,
        is_ready=info.ready,
        pool=info.pool,
        strategy=info.strategy,
        slots=info.slots,
        consumer_priority=info.consumer_priority,
        queues=info.queues,
        running_jobs=jobs,
        is_stuck=info.stuck,
        priority_across_queues=info.priority_across_queues,
    )


def count_slots(
    workers: Iterable[WorkerRecord], options: Mapping[str, QueueOptions]
) -> Counter[str | None]:
    """Return the slots of each queue, and under None of all with tenants, as ``lua/limits/_slots.lua`` counts them."""
    slots, highest = Counter[str | None](), dict[str, float]()
    infos = [worker.info for worker in workers if not worker.info.stopping]
    for info in sorted(infos, key=lambda each: -each.consumer_priority):
        priority = info.consumer_priority
        served = [each for each in info.queues if highest.setdefault(each, priority) == priority]
        slots.update(dict.fromkeys(served, info.slots))
        if any(options[each].tenant_header for each in served if each in options):
            slots[None] += info.slots
    return slots
