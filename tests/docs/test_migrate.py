"""The migration and rollback procedure in docs/start/migrate.md."""

from __future__ import annotations

import subprocess
import sys

from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.connection import connect
from tests.support.waiting import wait_until
from tests.support.worker import project_environment


def test_rolling_migration_and_rollback_lose_no_jobs(app, redis, send, start_worker, log) -> None:
    old, new = start_worker(stock=True), start_worker()
    together: list[str] = []

    def both_receive_jobs() -> bool:
        together.append(f"together {len(together)}")
        app.tasks["late"].delay(together[-1], 0.2)
        return all(" received" in worker.log() for worker in (old, new))

    wait_until(both_receive_jobs, "both workers run jobs of one queue", interval=0.05)
    count = 2 * len(together)
    log.wait(count)

    assert old.end() == 0
    send("alone")
    log.wait(count + 1)
    later = app.tasks["work"].apply_async(["later"], countdown=3600)

    def count_scheduled() -> int:
        with connect(app) as store:
            return collect_snapshot(app, store).get_queue("jobs").counts.scheduled

    wait_until(count_scheduled, "a job waits for its ETA in Redis")

    assert new.end() == 0
    send("left")
    command = (
        f"{sys.executable} -m celery -A tests.support.project strategies rollback --queue jobs"
    )
    output = subprocess.run(
        command.split(),
        env=project_environment(redis.url, app.conf.changes),
        capture_output=True,
        check=True,
        text=True,
    ).stdout
    assert output == "1 job moved. Stock workers can now see all jobs of jobs\n"
    old = start_worker(stock=True)
    wait_until(lambda: f"{later.id}] received" in old.log(), "a stock worker waits for the ETA")
    done = [f"{name} done" for name in together]
    assert sorted(log.wait(count + 2)) == sorted([*together, *done, "alone", "left"])
