"""Each row of the tables of limits does what it says."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from celery_strategies.admin import collect_snapshot, connect
from tests.support.waiting import wait_until
from tests.support.worker import ROOT, project_environment

PAGES = [ROOT / "docs" / "how-to" / name for name in ("concurrency-limit.md", "rate-limit.md")]
ROWS = {
    want: code
    for page in PAGES
    for want, code in re.findall(
        r"^\| ((?:at most|\d+ a|other|the same).+?) \| `(.+?)`",
        page.read_text(),
        re.MULTILINE,
    )
}
#: How many jobs start, of 6 for acme and 6 for bolt.
STARTED = {
    "at most 3 jobs of a task at once": 3,
    "at most 1 job at once for each account": {"acme": 1, "bolt": 1},
    "at most 4 jobs of several tasks together": 4,
    "other numbers than in the code": 2,
    "at most 5 jobs at once of each customer": {"acme": 5, "bolt": 5},
    "at most 2 jobs of a queue at once": 2,
    "the same, now, without a restart": 2,
    "at most 10 jobs a second": 1,
    "at most 100 a minute, of which 5 may start together": 5,
    "10 a second for each account": {"acme": 1, "bolt": 1},
    "at most 10 jobs a minute of one customer": {"acme": 2, "bolt": 6},
    "10 a second for each worker, as in stock Celery": 1,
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


def test_each_row_is_tried() -> None:
    assert list(ROWS) == list(STARTED)


@pytest.mark.parametrize("row", STARTED)
def test_a_limit_lets_so_many_jobs_start(
    app, redis, start_worker, tmp_path: Path, row: str
) -> None:
    # A rate in hours: nobody who waits may start before the test looks.
    code = re.sub(r"(\d+)/[sm]", r"\1/h", ROWS[row])
    is_setting, is_command = code.startswith("strategies_"), code.startswith("celery ")
    decorators = "@app.task" if is_setting or is_command else f"@app.task\n{code}"
    if code.startswith("@app.task"):
        decorators = code
    elif "proj.sync" in code:
        decorators += "\n@limit(to=3)"
    setting = f"app.conf.{code}" if is_setting else ""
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
        """Return whose jobs have started, once no other may."""
        with connect(app) as store:
            snapshot = collect_snapshot(app, store)
        queue, found = snapshot.get_queue("exports"), redis.client.lrange("started", 0, -1)
        return (
            found
            if not snapshot.count_ready_jobs(queue) and queue.counts.running == len(found)
            else []
        )

    found, expected = wait_until(started, "nobody else may start"), STARTED[row]
    assert (Counter(found) if isinstance(expected, dict) else len(found)) == expected
