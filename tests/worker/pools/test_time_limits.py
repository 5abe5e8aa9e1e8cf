"""A hard time limit is one failure, although Celery tells the job's request of it twice."""

from __future__ import annotations

from celery import chord

from celery_strategies import Client
from tests.support.waiting import wait_until

PROJECT = "tests.worker.pools.time_limit_project"


def errback(app, name):
    return app.signature("errback", [name])


def wait_for_failure(app, task_id):
    with Client(app) as client:
        wait_until(lambda: (job := client.get_job(task_id)) and job.failure, "the job is kept")


def test_each_job_calls_its_errback_and_sends_the_signal_once(app, shared_worker, log):
    for name in "ab":
        app.send_task("hang", task_id=name, link_error=errback(app, f"errback {name}"))
        wait_for_failure(app, name)
    assert log.read() == ["errback a", "signal a", "errback b", "signal b"]


def test_the_job_counts_once_in_its_chord(app, shared_worker, log):
    members = [app.signature("hang", task_id="member"), app.tasks["add"].si(1, 2)]
    members[1].set(queue="later")
    chord(members, app.tasks["work"].si("body").on_error(errback(app, "chord")), app=app).delay()
    wait_for_failure(app, "member")
    assert sorted(log.read()) == ["count member", "signal member"]


def test_a_job_that_times_out_does_not_keep_its_hidden_arguments(app, shared_worker):
    app.send_task("hang", ["hunter2"], task_id="hidden", argsrepr="(secret)")
    wait_for_failure(app, "hidden")
    with Client(app) as client:
        assert client.get_job("hidden").failure.error == "TimeLimitExceeded"
        assert client.retry("hidden").changed == 0
