"""Each on-call chore takes at most four clicks from the overview, in a real browser."""

from __future__ import annotations

import pytest

from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.collect.read import collect_snapshot
from tests.support.waiting import wait_until

#: test_actions.py tests the actions without a browser, and test_browser.py the dialogs.
pytestmark = pytest.mark.slow


def test_see_what_failed_and_retry_it(page, send, start_worker, log):
    start_worker("jobs", pool="threads")
    send("boom", "jobs", "fail")
    log.wait(1)
    page.open()
    page.click("1", selector="a[aria-label='failed: 1']")
    page.click("ValueError")
    page.click("", "boom", "a.job-id")
    page.wait_for_text(r"has failed with ValueError: boom .* raise ValueError\(name\)")
    page.click("Retry")
    page.wait_for_text("1 job would be retried")
    page.click("Retry")
    page.wait_for_text("1 job retried")
    assert log.wait(2) == ["boom", "boom"]
    assert page.clicks == 5


def test_list_and_delete_the_jobs_of_one_task(page, app, store, send):
    send("a b c", "jobs", "stamp")
    send("d e")
    page.open()
    page.click("Jobs")
    page.click("stamp")
    page.wait_for_text("1.3 of 3")
    page.click("Delete")
    page.wait_for_text("3 jobs would be deleted .* Task stamp")
    page.click("Delete")
    page.wait_for_text("No job matches.* 3 jobs deleted")
    assert [job.task for job in Client(app).list_jobs().jobs] == ["work", "work"]
    assert page.clicks == 4


def test_run_a_scheduled_job_now(page, app, store, send, start_worker, log):
    start_worker("jobs", pool="threads")
    send("soon", countdown=3600)
    send("later", "jobs", "late", countdown=7200)
    scheduled = JobSelector(states=["scheduled"])
    wait_until(lambda: len(Client(app).list_jobs(scheduled).jobs) == 2, "the jobs are scheduled")
    page.open()
    page.click("Jobs")
    page.click("Scheduled")
    page.click("Run now", "work")
    page.click("Run now")
    page.wait_for_text("1 job made due")
    assert log.wait(1) == ["soon"]
    assert [job.task for job in Client(app).list_jobs(scheduled).jobs] == ["late"]
    assert page.clicks == 4


def test_cancel_a_running_job_and_then_terminate_it(page, app, redis, send, start_worker, log):
    app.conf.result_backend = redis.url
    start_worker("jobs")
    send("long", "jobs", "late", 3600, task_id="long", ignore_result=False)
    log.wait(1)
    page.open()
    page.click("Jobs")
    page.click("Cancel", "long")
    page.click("Cancel 1 job")
    page.wait_for_text("1 job cancelled.* never calls checkpoint")
    assert page.clicks == 3
    page.click("", "long", "a.job-id")
    page.wait_for_text("It is cancelled")
    page.click("Cancel")
    page.click("", "", "input[name=terminate]")
    page.click("Cancel 1 job")
    page.wait_for_text("1 job cancelled")
    wait_until(lambda: app.backend.get_state("long") == "REVOKED", "the job is terminated")


def test_an_operator_pauses_one_task(page, send, start_worker, log):
    start_worker("jobs", pool="threads")
    page.open()
    page.click("Tasks")
    page.click("Pause", "rated")
    page.click("Pause")
    page.wait_for_text("task rated is paused indefinitely")
    assert page.clicks == 3
    send("held", "jobs", "rated")
    send("free")
    assert log.wait(1) == ["free"]
    page.open()
    page.click("Resume", "task rated")
    page.click("Resume")
    assert log.wait(2) == ["free", "held"]


def test_move_jobs_to_another_queue(page, app, store, send):
    send("a b c", "reports")
    send("d", "alerts")
    page.open()
    page.click("3", "reports")
    page.click("Move")
    page.click("jobs")
    page.wait_for_text("3 jobs would be moved to jobs")
    page.click("Move")
    page.wait_for_text("3 jobs moved to jobs")
    queues = collect_snapshot(app, store).queues
    assert [queues[name].counts.waiting for name in ("alerts", "jobs", "reports")] == [1, 3, 0]
    assert page.clicks == 4


def test_see_what_a_worker_is_doing(page, send, fake_worker):
    send("a", "jobs", "stamp")
    send("b", "jobs", "rated")
    fake_worker("web1").fetch()
    fake_worker("web2").fetch()
    page.open()
    page.click("Workers")
    page.click("web2")
    assert "stamp" not in page.wait_for_text("Running now .* rated .* on web2 .*").group()
    assert page.clicks == 2
