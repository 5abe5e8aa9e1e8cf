"""Drive jobs with checkpoints in an in-process worker."""

from __future__ import annotations

from celery import signals

FAIR = {"strategies_fair_share": True}


def of(tenant, weight=1):
    return {"headers": {"fair_key": tenant, "fair_weight": weight}}


def fill(worker):
    """Let each idle slot fetch once."""
    for slot in range(len(worker.slots)):
        if slot not in worker.busy_slots:
            worker.step(slot)


def tick(worker):
    """Let each running job take a step. Return the slots that are then without a job."""
    busy = worker.busy_slots
    for slot in busy:
        worker.finish(slot)
    return [slot for slot in busy if slot not in worker.busy_slots]


def run_out(worker):
    worker.drain()
    while worker.busy_slots:
        tick(worker)
        worker.drain()


def run_with_a_yield_at_each_checkpoint(worker):
    """Return the number of runs."""
    runs = []

    def stop(**_):
        runs.append(None)
        worker.context.table.worker.stopping = True

    signals.task_prerun.connect(stop)
    try:
        while worker.step():
            worker.context.table.worker.stopping = False
    finally:
        signals.task_prerun.disconnect(stop)
    return len(runs)
