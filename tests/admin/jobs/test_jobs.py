"""The selector, and each verb of the jobs API."""

from __future__ import annotations

import json
import pickle
import time
from dataclasses import replace
from uuid import uuid4

import pytest

from celery_strategies.admin import Client, JobSelector, JobState
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import (
    ExceptionDetails,
    Placement,
    QueueOptions,
    QueueSpec,
    TaskLimit,
)
from celery_strategies.broker.operations.editing import Edit, apply_edits
from celery_strategies.errors import StrategiesError
from celery_strategies.settings import LimitRule

FAIR = QueueOptions(tenant_header="fair_key")


@pytest.fixture
def publish(app):
    """Publish jobs whose ids are their names."""

    def publish(names, task="work", tenant=None, **options):
        for name in names.split():
            headers = {"fair_key": tenant} if tenant else None
            app.send_task(task, (name,), task_id=name, headers=headers, **options)

    return publish


@pytest.fixture
def jobs(app, store):
    return Client(app)


@pytest.fixture
def find(jobs):
    """Return the ids of the selected jobs, in the order of the list."""
    return lambda **conditions: " ".join(
        job.id for job in jobs.list_jobs(JobSelector(**conditions), limit=None).jobs
    )


@pytest.fixture
def fail_next(store, fake_worker):
    """Fetch the next job, and keep it as failed."""

    def fail_next(error="ValueError", reason="bad", queues="jobs"):
        store.keep_failed(
            fake_worker("failing", queues).fetch().tag, ExceptionDetails(error, reason, "")
        )

    return fail_next


@pytest.fixture
def every_state(app, store, publish, fake_worker, fail_next):
    """One job in each state, named after it. The paused one belongs to zed, and the others to acme."""
    app.conf.strategies_fair_share = True
    store.set_queue_options("jobs", FAIR)
    publish("failed running scheduled throttled", tenant="acme")
    fail_next()
    web1 = fake_worker()
    web1.fetch(0)
    store.schedule(web1.fetch(1).tag, time.time() + 600)
    web1.acquire(web1.fetch(1), TaskLimit("crm", LimitRule(0)))
    publish("waiting", "other.task", tenant="acme")
    publish("paused", tenant="zed")
    store.classify("web1", QueueSpec("jobs"))
    Client(app).pause(queue="jobs", tenant="zed")


def drain(worker):
    """Return the ids of all jobs that a fake worker can fetch, in order."""
    ids, reservation = [], None
    while reservation := worker.fetch(9, reservation and reservation.tag):
        ids.append(json.loads(reservation.message)["headers"]["id"])
    return " ".join(ids)


def test_a_job_is_listed_in_the_state_in_which_it_is_counted(
    app, store, find, every_state, publish, make_worker
):
    publish("succeeded", tenant="bolt", priority=0)
    Client(app).pause(queue="jobs", tenant="acme")
    publish("expired", tenant="bolt", priority=0, expires=-1)
    make_worker(strategies_history=3).drain()
    publish("cancelled", tenant="bolt")
    Client(app).cancel(JobSelector(ids=["cancelled"]))
    Client(app).resume(queue="jobs", tenant="acme")
    counts = collect_snapshot(app, store).get_queue("jobs").counts
    assert [(find(states=[state]), counts[state]) for state in JobState] == [
        (state.value, 1) for state in JobState
    ]


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({"task": "other.task"}, "waiting"),
        ({"task": "other.*"}, "waiting"),
        ({"task": "other"}, ""),
        ({"tenant": "zed"}, "paused"),
        ({"tenant": "acme", "task": "work"}, "failed running scheduled throttled"),
        ({"ids": ["paused", "failed", "fail"]}, "failed paused"),
        ({"error": "ValueError"}, "failed"),
        ({"error": "Value"}, ""),
        ({"reason": "BAD"}, "failed"),
        ({"worker": "web1"}, "running"),
        ({"older_than": 600}, ""),
        ({"newer_than": 600, "tenant": "zed"}, "paused"),
    ],
    ids=str,
)
def test_a_job_must_meet_all_conditions(find, every_state, conditions, expected):
    assert sorted(find(**conditions).split()) == expected.split()


@pytest.mark.parametrize(
    "conditions",
    [{"task": ""}, {"ids": []}, {"ids": ""}, {"states": ["done"]}, {"older_than": -1}],
    ids=str,
)
def test_an_empty_or_invalid_condition_selects_nothing(conditions):
    with pytest.raises(ValueError, match=r"must|valid"):
        JobSelector(**conditions)


def test_a_page_says_what_it_leaves_out(jobs, publish):
    publish("a b c")
    pages = [jobs.list_jobs(offset=offset, limit=2) for offset in (0, 2)]
    assert [(len(page.jobs), page.has_more) for page in pages] == [(2, True), (1, False)]
    assert jobs.list_jobs(timeout=0).timed_out
    assert jobs.list_jobs(JobSelector(older_than=0)).left_out == {"age unknown": 3}
    assert jobs.delete(JobSelector(older_than=0)).skipped == {"age unknown": 3}


def test_unusual_ids_and_names_are_found(app, find, publish, redis):
    task_id = uuid4()
    app.send_task("work", task_id=task_id, ignore_result=True)
    publish("é/1", "tâche[1]")
    app.conf.strategies_fair_share = True
    app.send_task("work", headers={"fair_key": 10**400})
    redis.client.lpush("jobs", "not json")
    assert find(ids=[task_id]) == str(task_id)
    assert find(ids=["é/1"], task="tâche[1]") == "é/1"
    derived = find().split()[-1]
    assert find(ids=[derived]) == derived


class Explosive:
    def __reduce__(self):
        return pytest.fail, ("the body was unpickled",)


def test_no_verb_unpickles_a_job(app, jobs, fail_next, redis, monkeypatch):
    app.conf.accept_content = ["pickle"]
    app.send_task("work", (Explosive(),), task_id="a", serializer="pickle", countdown=600)
    body = json.loads(redis.client.lindex("jobs", 0))["body"]
    monkeypatch.setattr(pickle, "loads", None)
    selector = JobSelector(ids=["a"])
    fail_next()
    assert jobs.get_job("a").task == "work"
    results = [jobs.retry(selector), jobs.run_now(selector), jobs.move(selector, "b", create=True)]
    assert [result.changed for result in results] == [1, 1, 1]
    assert json.loads(redis.client.lindex("b", 0))["body"] == body


def test_failures_are_grouped_by_error_and_task(jobs, publish, fail_next):
    publish("a b c")
    for error in ("KeyError", "ValueError", "ValueError"):
        fail_next(error)
    groups = [(each.error, each.task, each.count, each.latest.id) for each in jobs.group_failures()]
    assert groups == [("ValueError", "work", 2, "c"), ("KeyError", "work", 1, "a")]


def test_delete_leaves_only_running_jobs(app, store, jobs, find, every_state, redis):
    preview = jobs.delete(JobSelector(), dry_run=True)
    assert len(find().split()) == 6
    assert jobs.delete(JobSelector()) == preview
    assert (preview.changed, preview.skipped, find()) == (5, {"running": 1}, "running")
    assert redis.client.hget("strategies:{jobs}:state", "size") == "0"
    assert not redis.client.keys("*subqueues*") + redis.client.keys("*wait_list*")


def test_retry_all_covers_only_what_had_failed_when_it_began(jobs, publish, fail_next, find):
    publish("a b")
    publish("c", queue="later")
    publish("new", queue="later")
    for queue in ("jobs", "jobs", "later"):
        fail_next(queues=queue)

    def fail_again(changed):
        if changed == 2:
            fail_next()
            fail_next(queues="later")

    assert jobs.retry(JobSelector(), on_progress=fail_again).changed == 3
    assert sorted(find(states=["failed"]).split()) == ["a", "new"]


def test_a_job_that_a_worker_would_discard_is_not_retried(jobs, store, publish, fail_next, find):
    publish("revoked")
    publish("expired", expires=-1)
    fail_next()
    fail_next()
    store.revoke(["revoked"])
    assert jobs.retry(JobSelector()).skipped == {"revoked": 1, "expired": 1}
    assert find(states=["failed"]) == "expired revoked"


def test_a_verb_refuses_states_to_which_it_does_not_apply(jobs):
    with pytest.raises(StrategiesError, match="retry applies only to jobs that are failed"):
        jobs.retry(JobSelector(states=["waiting"]))


def test_a_job_that_is_run_now_goes_before_the_backlog(jobs, store, publish, fake_worker):
    publish("scheduled", countdown=600)
    web1 = fake_worker()
    store.schedule(web1.fetch().tag, time.time() + 600)
    publish("backlog")
    publish("unfetched", countdown=600)
    assert jobs.run_now(JobSelector()).changed == 2
    assert {job.eta for job in jobs.list_jobs().jobs} == {None}
    assert drain(web1) == "unfetched scheduled backlog"


def test_a_delayed_retry_that_is_run_now_stays_first_in_its_group(
    jobs, store, publish, fake_worker
):
    options = replace(FAIR, ordered=True)
    store.set_queue_options("jobs", options)
    publish("retry", tenant="acme", countdown=600)
    publish("second", tenant="acme")
    web1 = fake_worker()
    store.schedule(web1.fetch().tag, time.time() + 600, Placement.KEEP_POSITION)
    assert drain(web1) == ""
    assert jobs.run_now(JobSelector()).changed == 1
    assert drain(web1) == "retry second"


def publish_retry(app, web1, name, **options):
    """Publish the retry of the next job of an ordered sequence, as that job would."""
    reservation = web1.fetch()
    headers = {"fair_key": "acme", SEQUENCE_HEADER: reservation.sequence_id}
    app.send_task("work", (name,), task_id=name, retries=1, headers=headers, **options)
    web1.store.classify_retry(reservation.tag)
    web1.store.ack(reservation.tag)


def test_a_retry_that_no_worker_has_fetched_stays_first_when_it_is_run_now(
    app, jobs, store, publish, fake_worker
):
    store.set_queue_options("jobs", QueueOptions(single_active=True))
    publish("first second")
    web1 = fake_worker()
    publish_retry(app, web1, "first", countdown=600)
    result = jobs.run_now(JobSelector(ids=["first"]))
    assert (result.changed, result.skipped) == (1, {})
    assert drain(web1) == "first second"


def test_a_job_that_celery_had_retried_joins_the_end_of_its_group(
    app, jobs, store, publish, fake_worker
):
    store.set_queue_options("jobs", replace(FAIR, ordered=True))
    publish("first second", tenant="acme")
    web1 = fake_worker()
    publish_retry(app, web1, "first")
    store.keep_failed(web1.fetch().tag, ExceptionDetails("ValueError", "bad", ""))
    jobs.retry(JobSelector())
    assert drain(web1) == "second first"


def test_the_jobs_of_a_resumed_task_are_waiting(app, store, publish, find, fake_worker):
    publish("a", sent_at=time.time() - 100)
    Client(app).pause(task="work")
    web1 = fake_worker()
    assert not web1.acquire(web1.fetch(), TaskLimit("pause of work", LimitRule()))
    assert find(states=["paused"]) == "a"
    Client(app).resume(task="work")
    queue = collect_snapshot(app, store).get_queue("jobs")
    assert (find(states=["waiting"]), queue.counts.waiting) == ("a", 1)
    assert round(queue.wait.seconds) >= 100


@pytest.mark.parametrize(
    "options",
    [
        replace(FAIR, ordered=True),
        QueueOptions(single_active=True),
    ],
    ids=["group", "single active consumer"],
)
def test_no_job_of_a_blocked_sequence_starts_while_it_is_moved(
    jobs, store, publish, fake_worker, find, options
):
    store.set_queue_options("jobs", options)
    names = " ".join(map(str, range(120)))
    publish(names, tenant="acme")
    web1, started = fake_worker(), []
    store.schedule(web1.fetch().tag, time.time() + 600, Placement.KEEP_POSITION)
    jobs.move(
        JobSelector(), "other", create=True, on_progress=lambda _: started.append(drain(web1))
    )
    assert (set(started), find(queue="other")) == ({""}, names)
    publish("new", tenant="acme")
    assert drain(web1) == "new"


def test_a_sequence_goes_on_once_an_edit_that_was_killed_has_been_repeated(
    jobs, store, publish, fake_worker
):
    store.set_queue_options("jobs", replace(FAIR, ordered=True))
    publish("first second", tenant="acme")
    web1 = fake_worker()
    store.schedule(web1.fetch().tag, time.time() + 600, Placement.KEEP_POSITION)
    assert apply_edits(store, [Edit(jobs.get_job("first").stored, holds=True)]) == [True]
    assert drain(web1) == ""
    jobs.delete(JobSelector(arguments="first"))
    assert drain(web1) == "second"


def test_a_job_of_protocol_1_cannot_be_run_now(app, jobs, store, publish, fake_worker):
    app.conf.task_protocol = 1
    publish("a", countdown=600)
    store.schedule(fake_worker().fetch().tag, time.time() + 600)
    assert jobs.run_now(JobSelector()).skipped == {"ETA in the body": 1}


def test_a_moved_job_keeps_its_order_tenant_and_eta(jobs, find, every_state, redis):
    result = jobs.move(JobSelector(tenant="acme"), "other", create=True)
    assert (result.changed, result.skipped) == (3, {"running": 1})
    assert find(queue="other", tenant="acme") == "throttled waiting scheduled"
    info = json.loads(redis.client.lindex("other", 0))["properties"]["delivery_info"]
    assert (info["exchange"], info["routing_key"]) == ("", "other")


def test_a_moved_job_gets_a_priority_that_its_new_queue_has(app, jobs, publish, fake_worker):
    app.conf.strategies_priority_levels = {"jobs": 10}
    publish("low", priority=8)
    publish("high", priority=2)
    jobs.move(JobSelector(), "other", create=True)
    assert [(job.id, job.priority) for job in jobs.list_jobs().jobs] == [("high", 0), ("low", 6)]
    assert drain(fake_worker("web1", "other")) == "high low"


@pytest.mark.parametrize(
    ("to", "message"),
    [("jbos", "unknown queue jbos; did you mean jobs?"), ("jobs", "already in jobs")],
)
def test_jobs_are_not_moved_to_a_wrong_queue(jobs, to, message):
    with pytest.raises(StrategiesError, match=message):
        jobs.move(JobSelector(queue="jobs"), to)


def test_jobs_can_be_deleted_while_redis_is_full(jobs, publish, redis):
    publish("a")
    redis.client.config_set("maxmemory", 1)
    try:
        assert jobs.delete(JobSelector()).changed == 1
    finally:
        redis.client.config_set("maxmemory", 0)


def test_a_retry_includes_a_job_whose_failure_a_worker_reports_meanwhile(
    jobs, store, publish, fake_worker, monkeypatch
):
    def claim_and_apply(*arguments):
        store.claim_report(["jobs"], 60_000)
        return apply_edits(*arguments)

    publish("lost")
    worker = fake_worker("dead")
    store.ack_early(worker.fetch().tag)
    store.unregister("dead")
    monkeypatch.setattr("celery_strategies.admin.jobs.operation.apply_edits", claim_and_apply)
    assert jobs.retry(JobSelector(queue="jobs")).changed == 1
    assert jobs.get_job("lost").state is JobState.WAITING
