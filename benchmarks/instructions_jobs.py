"""Publish and fetch the jobs that ``instructions.py`` counts: URL SCENARIO SYSTEM {functions,scripts} JOBS.

This makes the calls of a worker's slots and its sidecar, but runs no job. So no timer decides how many calls there are.
"""

from __future__ import annotations

import os
import sys

from celery import Celery

import celery_strategies
from celery_strategies.broker.models import (
    DeliveryTag,
    QueueOptions,
    QueueSpec,
    Reservation,
    WorkerInfo,
)
from celery_strategies.broker.models.stats import encode_stats_entry
from celery_strategies.broker.operations.store import open_store

QUEUES = [QueueSpec(f"queue{number}") for number in range(5)]
SLOTS, TENANTS = 4, 10
TASKS = [f"storefront.orders.background_tasks.task_{number}" for number in range(60)]
#: The strategy and the queue options of the systems in ``cost.py``.
SYSTEMS = {
    "plain": ("priority", QueueOptions()),
    "fair": ("priority", QueueOptions("fair_key", "fair_weight")),
    "recommended": ("least_busy", QueueOptions("fair_key", "fair_weight", share_by_time=True)),
}


def main(url: str, scenario: str, system: str, kind: str, jobs: int) -> None:
    """Take some jobs through Redis."""
    assert celery_strategies.__file__.startswith(os.environ["PYTHONPATH"]), "wrong commit"
    app = Celery(broker=url)
    store = open_store(app.connection_for_read(), timeout=60)
    if kind == "scripts":
        store.functions = None
    strategy, options = SYSTEMS[system]
    names = tuple(queue.name for queue in QUEUES)
    info = WorkerInfo("worker", strategy=strategy, queues=names, slots=SLOTS, lease=3600)
    # An earlier commit has no prompt jobs.
    has_prompt_jobs = "is_prompt" in Reservation._fields
    tasks = {"task_names": TASKS, "prompt_tasks": TASKS} if has_prompt_jobs else {}
    store.heartbeat("worker", info, options=[options] * len(QUEUES), **tasks)
    held: dict[int, DeliveryTag | None] = {}

    def publish(number: int) -> None:
        headers = {"fair_key": f"tenant {number % TENANTS}"}
        queue = names[number // 3 % len(names)]
        app.send_task(TASKS[number * 7 % len(TASKS)], (number,), queue=queue, headers=headers)

    def fetch(slot: int) -> bool:
        ack = held.get(slot)
        entry = encode_stats_entry("succeeded", TASKS[slot], 0.005) if ack else b""
        job = store.fetch("worker", slot, QUEUES, strategy, ack=ack, stats_entry=entry)
        held[slot] = job.tag if job else None
        if job and not (has_prompt_jobs and job.is_prompt):
            store.ack_early(job.tag)
        return bool(job)

    if scenario == "backlog":
        for number in range(jobs):
            publish(number)
        for queue in QUEUES:
            while store.classify("worker", queue):
                pass
        assert all(fetch(number % SLOTS) for number in range(jobs))
    else:
        for number in range(jobs):
            publish(number)
            assert [fetch(0), fetch(0)] == [True, False]


if __name__ == "__main__":
    main(*sys.argv[1:5], int(sys.argv[5]))
