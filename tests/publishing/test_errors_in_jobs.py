"""On every pool, a job's own call raises if its group cannot be computed, and the job's next step is published."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until

PROJECT = """
import asyncio

from celery_strategies import FairShareError
from tests.support.project import app

app.conf.update(strategies_group_mode="fifo", strategies_group_key=lambda job: job.kwargs["order"])

def call():
    try:
        app.tasks["work"].delay("own")
    except FairShareError:
        return "raised"

@app.task(name="plain", ignore_result=False)
def plain():
    return call()

@app.task(name="coroutine", ignore_result=False)
async def coroutine():
    return await asyncio.to_thread(call)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pool", "tasks"),
    [
        *((pool, ["plain", "coroutine"]) for pool in ("prefork", "solo", "threads", "asyncio")),
        *((pool, ["plain"]) for pool in ("gevent", "eventlet")),
    ],
)
def test_only_the_call_of_a_jobs_own_function_raises(app, start_worker, log, tmp_path, pool, tasks):
    (tmp_path / "proj.py").write_text(PROJECT)
    start_worker(pool=pool, project="proj")
    results = [app.send_task(task, link=app.tasks["work"].si("next")) for task in tasks]
    wait_until(lambda: all(result.ready() for result in results), "the jobs have ended")
    assert [result.result for result in results] == ["raised"] * len(tasks)
    assert log.wait(len(tasks)) == ["next"] * len(tasks)
