"""celery-batches, whose tasks have their own ``Strategy`` and therefore need a stock worker."""

from __future__ import annotations

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.snapshot import JobCounts
from tests.support.waiting import wait_until

PROJECT = "tests.system.neighbours.projects.batches"


def count_jobs(app):
    with connect(app) as store:
        return collect_snapshot(app, store).get_queue("jobs").counts


def test_batched_jobs_stay_queued_until_a_stock_worker_runs_each_once(app, start_worker, send, log):
    # Without a grace period, a job that was treated as unknown would are kept as failed at once.
    ours = start_worker(project=PROJECT, strategies_unknown_task_grace=0)
    assert "task batched has its own Strategy and needs a stock worker" in ours.log()

    names = [f"batched-{number}" for number in range(10)]
    for name in names:
        app.send_task("batched", [name])
    send("ordinary")
    # The only slot fetches in order, so it has seen all batched jobs by then.
    assert log.wait(1) == ["ordinary"]

    def are_all_queued():
        counts = count_jobs(app)
        return (counts.waiting + counts.scheduled, counts.failed) == (len(names), 0)

    wait_until(are_all_queued, "the batched jobs are queued")

    stock = start_worker(project=PROJECT, stock=True, worker_prefetch_multiplier=0)
    log.wait(1 + len(names), timeout=60)
    assert (stock.end(), ours.end()) == (0, 0)
    assert sorted(log.read()) == [*names, "ordinary"]
    assert count_jobs(app) == JobCounts(0, 0, 0, 0, 0, 0)
