"""Each row of the tables in the limit guides has the documented effect."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from tests.support.waiting import wait_until
from tests.support.worker import ROOT, project_environment

PAGES = [ROOT / "docs" / "guides" / name for name in ("concurrency-limits.md", "rate-limits.md")]
ROWS = {
    goal: code
    for page in PAGES
    for goal, code in re.findall(
        r"^\| (\d+ .+?) \| `(.+?)`",
        page.read_text(),
        re.MULTILINE,
    )
}
#: The number of jobs expected to start, out of 6 for acme and 6 for bolt.
STARTED = {
    "3 concurrent jobs of a task": 3,
    "1 concurrent job per account": {"acme": 1, "bolt": 1},
    "2 concurrent jobs of a task per tenant": {"acme": 2, "bolt": 2},
    "4 concurrent jobs across several tasks": 4,
    "2 concurrent jobs, overriding the decorator": 2,
    "5 concurrent jobs per tenant": {"acme": 5, "bolt": 5},
    "2 concurrent jobs in a queue": 2,
    "2 concurrent jobs in a queue, set at runtime": 2,
    "10 jobs per second": 1,
    "100 jobs per minute, in bursts of up to 5": 5,
    "10 jobs per second per account": {"acme": 1, "bolt": 1},
    "10 jobs per second per tenant": {"acme": 1, "bolt": 1},
    "10 jobs per minute for one tenant": {"acme": 2, "bolt": 6},
    "10 jobs per second per worker, as in stock Celery": 1,
}
PROJECT = """
import time
from celery import Celery
from redis import Redis
from celery_strategies import limit

app = Celery("proj", broker="{url}")
app.conf.strategies_pool = "threads"
app.conf.task_default_queue = "exports"
{setting}

{decorators}
def sync(account):
    Redis.from_url("{url}").rpush("started", account)
    time.sleep(60)

{decorators}
def call(account):
    sync(account)
"""


def test_every_row_has_an_expectation() -> None:
    assert list(ROWS) == list(STARTED)


@pytest.mark.parametrize("row", STARTED)
def test_limit_allows_the_documented_number_of_jobs(
    app, redis, start_worker, tmp_path: Path, row: str
) -> None:
    # Use hourly rates, so that no throttled job starts before the assertion.
    code = re.sub(r"(\d+)/[sm]", r"\1/h", ROWS[row])
    is_setting, is_command = code.startswith("strategies_"), code.startswith("celery ")
    decorators = "@app.task" if is_setting or is_command else f"@app.task\n{code}"
    if code.startswith("@app.task"):
        decorators = code
    elif "proj.sync" in code:
        decorators += "\n@limit(to=3)"
    setting = f"app.conf.{code}" if is_setting else ""
    if "per_tenant" in code:
        setting = "app.conf.strategies_fair_share = True"
    (tmp_path / "proj.py").write_text(
        PROJECT.format(url=redis.url, decorators=decorators, setting=setting)
    )
    if is_command:
        command = [sys.executable, "-m", *shlex.split(code)]
        env = project_environment(redis.url, {})
        subprocess.run(command, cwd=tmp_path, env=env, check=True)

    start_worker("exports", project="proj", slots=12)
    for number in range(6):
        task = "proj.call" if "name=" in code and number % 2 else "proj.sync"
        for account in ("acme", "bolt"):
            app.send_task(task, [account], queue="exports", headers={"fair_key": account})

    def started() -> list[str]:
        """Return the accounts of the started jobs, or nothing while more jobs can start."""
        with connect(app) as store:
            snapshot = collect_snapshot(app, store)
        queue, found = snapshot.get_queue("exports"), redis.client.lrange("started", 0, -1)
        counts = queue.counts
        # A snapshot takes several reads, and misses a job that is fetched between two of them.
        is_complete = counts.backlog + counts.running == 12
        is_settled = not snapshot.count_ready_jobs(queue) and counts.running == len(found)
        return found if is_complete and is_settled else []

    found, expected = wait_until(started, "all remaining jobs are throttled"), STARTED[row]
    assert (Counter(found) if isinstance(expected, dict) else len(found)) == expected
