"""Move jobs between the partitions of a cluster, which no single script can do.

This is the transactional outbox pattern. The script that removes a job also adds it to its partition's outbox. The job
is then enqueued in the other partition, which recognizes a repeated delivery, and only then leaves the outbox.
"""

from __future__ import annotations

from itertools import groupby

from celery_strategies.broker.connection import Argument
from celery_strategies.broker.store import Store

#: Jobs for each script call. ``edit_jobs.lua`` bounds the bytes that it adds to the outbox in one call.
BATCH_SIZE = 50


def count_in_transit(store: Store) -> int:
    """Return the number of jobs in a partition's outbox. Any remain only after an interrupted operation."""
    return store.connection.execute("XLEN", store.keys.outbox)


def deliver_outbox(store: Store) -> int:
    """Enqueue all jobs of a partition's outbox at their destinations, in order, and return their number."""
    delivered, execute = 0, store.connection.execute
    while entries := execute("XRANGE", store.keys.outbox, "-", "+", "COUNT", BATCH_SIZE):
        # An entry has the values partition, token, queue, priority and message, each after its name.
        jobs = sorted((fields[1::2] for _, fields in entries), key=lambda job: job[0])
        for partition, group in groupby(jobs, lambda job: job[0]):
            arguments: list[Argument] = [value for job in group for value in job[1:]]
            store.for_partition(partition.decode()).run_script("receive_jobs", *arguments)
        delivered += execute("XDEL", store.keys.outbox, *(entry_id for entry_id, _ in entries))
    return delivered
