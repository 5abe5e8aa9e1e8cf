"""The result of an earlier job with the same id does not hide that a job was lost."""

from __future__ import annotations

import json

import pytest

from celery_strategies.admin import Jobs, JobSelector, connect


@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
@pytest.mark.parametrize(
    ("done_at", "is_earlier"),
    [
        ("2020-01-01T00:00:00+00:00", True),
        ("2999-01-01T00:00:00+00:00", False),
        ("2020-01-01T00:00:00", False),
    ],
)
def test_a_lost_job_fails_unless_the_stored_result_may_be_its_own(
    app, redis, make_worker, send, state, done_at, is_earlier
):
    errbacks = []

    @app.task(name="note", shared=False)
    def note(request, error, traceback):
        errbacks.append(request.id)

    result = {"exc_type": "KeyError", "exc_message": [], "exc_module": "builtins"}
    meta = {"status": state, "result": result, "date_done": done_at}
    redis.client.set("celery-task-meta-a", json.dumps(meta))
    send("a", "jobs", "work", 1, task_id="a", link_error=note.s())
    lost = make_worker()
    lost.step()
    lost.die()
    lost.context.store.unregister(lost.context.worker_id)
    make_worker().drain()
    with connect(app) as store:
        kept = Jobs(app, store).list(JobSelector(states=["failed"])).jobs
    assert errbacks == ["a"] * is_earlier
    assert len(kept) == (is_earlier or state == "FAILURE")
