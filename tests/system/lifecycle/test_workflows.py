"""A cancel leaves no caller of a workflow waiting. The generated test has only chains of two steps."""

from __future__ import annotations

import pytest
from celery import chord, group

from celery_strategies import Client, JobSelector

WORKFLOWS = {
    "chain": lambda first, step: first | step() | step(),
    "chord": lambda first, step: chord([first], step()),
    "chain in a chord": lambda first, step: chord([first | step()], step()),
    "chord in a chain": lambda first, step: first | group(step(), step()) | step(),
    "group in a chain": lambda first, step: first | group(step(), step()),
    "step after a chord": lambda first, step: chord([first], step()) | step(),
    "chord in a chain in a chord": lambda first, step: chord(
        [first | group(step(), step()) | step()], step()
    ),
}


@pytest.mark.parametrize("backend", ["redis", "cache"])
@pytest.mark.parametrize("is_running", [False, True], ids=["waiting", "running"])
@pytest.mark.parametrize("build", WORKFLOWS.values(), ids=WORKFLOWS)
def test_no_later_step_runs_and_the_result_is_ready(
    app, make_worker, log, build, is_running, backend
):
    if backend == "cache":
        app.conf.result_backend = "cache+memory://"
    work = app.tasks["work"]
    work.ignore_result = False
    result = build(work.si("first", 1), lambda: work.si("step")).delay()
    worker = make_worker()
    if is_running:
        worker.drain()
    assert Client(app).cancel(JobSelector()).changed == 1
    if is_running:
        worker.finish()
    worker.drain()
    assert log.read() == ["first"] * is_running
    assert result.ready()
    assert not result.successful()
