"""The app of the benchmark ``flood``: the example in ``docs/guides/backlog-limit.md``, with jobs that record runs.

Without ``strategies_max_backlog`` in its settings, it is the same app on stock Celery.
"""

from __future__ import annotations

import json
import os
import time

import redis
from celery import Celery, signals

#: The keys of the server that records the runs: a count for each row, a list with the waits of the other jobs, and the
#: number of the import's retries.
RUNS_KEY, WAITS_KEY, RETRIES_KEY = "runs", "waits", "retries"
#: The workers must be slower than the loop that publishes the rows, or no backlog would form.
JOB_SECONDS = 0.05

settings = json.loads(os.environ["BENCHMARK_SETTINGS"])
records = redis.Redis.from_url(settings.pop("records_url"))
app = Celery("flood", broker=os.environ["BENCHMARK_REDIS"])
app.conf.update(settings, task_routes={"import_row": {"queue": "imports"}})
signals.worker_ready.connect(lambda **_: print("The worker is ready"), weak=False)
signals.task_retry.connect(lambda **_: records.incr(RETRIES_KEY), weak=False)


@app.task(name="import_row")
def import_row(customer: str, number: int) -> None:
    """Count a run of one row."""
    time.sleep(JOB_SECONDS)
    records.hincrby(RUNS_KEY, str(number), 1)


@app.task(name="send_mail")
def send_mail(customer: str, sent_at: float) -> None:
    """Record for how long the job has waited."""
    records.rpush(WAITS_KEY, time.time() - sent_at)
    time.sleep(JOB_SECONDS)


if "strategies_max_backlog" in settings:
    from celery_strategies import BacklogFullError, checkpointed, setup

    setup(app, tenant=lambda job: job.argument("customer"))

    @app.task(
        name="start_import",
        resumable=True,
        autoretry_for=[BacklogFullError],
        max_retries=None,
        default_retry_delay=2,
    )
    def start_import(customer: str, count: int) -> None:
        """Publish a job for each row, in parts."""
        for number in checkpointed(range(count)):
            import_row.delay(customer, number)

else:

    @app.task(name="start_import")
    def start_stock_import(customer: str, count: int) -> None:
        """Publish a job for each row."""
        for number in range(count):
            import_row.delay(customer, number)
