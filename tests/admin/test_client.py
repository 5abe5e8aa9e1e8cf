"""The client never widens a selection, costs what a call asks about, and answers for whole workflows."""

from __future__ import annotations

import json
import time
from contextlib import closing

import pytest
from celery import chord

from celery_strategies import Client, JobSelector
from celery_strategies.admin.collect import read
from celery_strategies.broker.models import ExceptionDetails, QueueOptions, QueueSpec
from celery_strategies.broker.operations import queries

FAIR = QueueOptions(tenant_header="fair_key")
ENDED = "1 job in a chord that has ended, so the retry does not run its body"


@pytest.fixture
def client(app):
    with closing(Client(app)) as client:
        yield client


@pytest.fixture
def flaky(app):
    """A task that fails once."""
    errors = [ConnectionError()]

    @app.task(name="flaky", shared=False, ignore_result=False)
    def flaky():
        if errors:
            raise errors.pop()
        return 1

    return flaky


@pytest.mark.parametrize(
    "call",
    [
        lambda client: client.get_backlog("jobs", tenant=None),
        lambda client: client.get_job("a", tenant=None),
        lambda client: client.get_position("a", tenant=None),
        lambda client: client.cancel(JobSelector(ids=["a"], tenant=None)),
        lambda client: client.cancel(JobSelector(workflow_id=None)),
        lambda client: client.pause(queue="jobs", tenant=None),
        lambda client: client.set_limit(queue="jobs", tenant=None, to=1),
    ],
)
def test_none_never_stands_for_all(client, send, call):
    send("a", task_id="a", tenant="acme")
    with pytest.raises(ValueError, match="None"):
        call(client)
    assert client.get_job("a").state == "waiting"


@pytest.mark.parametrize("target", [{"queue": "jobs"}, {"tenant": "t0"}, {"task": "work"}])
def test_a_pause_takes_as_many_commands_for_any_number_of_tenants(
    client, redis, send, store, target
):
    def count_commands(tenants):
        for number in range(tenants):
            send("a", tenant=f"t{number}")
        store.classify("test", QueueSpec("jobs"))
        client.pause(**target)
        before = redis.client.info()["total_commands_processed"]
        client.pause(**target)
        return redis.client.info()["total_commands_processed"] - before

    store.set_queue_options("jobs", FAIR)
    assert count_commands(1) == count_commands(50)


def test_a_lookup_does_not_download_other_scheduled_and_failed_jobs(
    client, redis, send, store, fake_worker
):
    worker = fake_worker()
    send("a " * 100, tenant="whale")
    for _ in range(50):
        store.schedule(worker.fetch().tag, time.time() + 600)
        store.keep_failed(worker.fetch().tag, ExceptionDetails("KeyError", "", ""))
    before = redis.client.info()["total_net_output_bytes"]
    assert client.get_job("missing", queue="jobs", tenant="minnow") is None
    assert redis.client.info()["total_net_output_bytes"] - before < 25_000


def test_a_large_database_is_scanned_only_by_commands_that_ask_about_everything(
    app, client, send, command, monkeypatch
):
    send("a", "typo")
    del app.amqp.queues["typo"]
    app.conf.task_routes = {"late": {"queue": "routed"}}
    monkeypatch.setattr(read, "MAX_SCANNED_KEYS", 0)
    assert "typo" in command("doctor", exit_code=1)
    assert "typo" in command("jobs list")
    monkeypatch.delattr(queries, "scan_keys")
    assert "routed" in client.get_snapshot().queues
    send("b", task_id="b")
    assert client.explain("b").job
    assert client.cancel(JobSelector(ids=["b"])).changed


def test_a_job_is_explained_while_redis_is_full(redis, send, command):
    send("a", task_id="a")
    redis.client.config_set("maxmemory", 1)
    try:
        assert "is waiting" in command("explain a")
    finally:
        redis.client.config_set("maxmemory", 0)


@pytest.mark.usefixtures("patient_backend")
def test_a_finished_job_is_found_through_the_result_backend(app, command):
    app.backend.mark_as_done("a", "private")
    assert command("explain a").startswith("Job a has ended with SUCCESS at 20")
    output = command("explain a --json")
    assert (json.loads(output)["outcome"], "private" in output) == ("SUCCESS", False)
    assert "not found" in command("explain b", exit_code=1)


def test_a_workflow_is_listed_and_cancelled_by_its_id(app, client, command, send, make_worker):
    callbacks = [app.tasks["work"].si(name).set(queue="later", task_id=name) for name in "ab"]
    root = app.tasks["add"].apply_async((1, 1), link=callbacks).id
    make_worker().drain()
    send("other", "later", task_id="other")
    assert [job.id for job in client.list_jobs(JobSelector(workflow_id=root)).jobs] == ["a", "b"]
    assert command(f"jobs cancel --workflow-id {root} -f") == "2 jobs cancelled\n"
    assert [job.id for job in client.list_jobs().jobs] == ["other"]


def test_a_cancelled_workflow_ends_although_its_running_step_finishes(app, client, make_worker):
    @app.task(shared=False, bind=True)
    def first(task):
        return client.cancel(JobSelector(workflow_id=task.request.id)).running

    worker, last = make_worker(), (first.s() | app.tasks["add"].s(1)).delay()
    worker.drain()
    assert last.state == "REVOKED"


@pytest.mark.parametrize("ordered", [True, False])
@pytest.mark.parametrize("in_chain", [False, True])
def test_a_retried_member_completes_a_chord_that_still_waits(
    app, command, flaky, make_worker, ordered, in_chain
):
    @app.task(shared=False, ignore_result=False)
    def finish(results):
        return sorted(results)

    app.conf.result_backend_transport_options = {"result_chord_ordered": ordered}
    add, worker = app.tasks["add"], make_worker()
    member = flaky.s() | add.s(0) if in_chain else flaky.s()
    body = chord([member, add.s(1, 1).set(countdown=600)])(finish.s())
    worker.drain()
    assert command("jobs retry -f") == "1 job retried\n"
    worker.drain()
    assert app.backend.get_state(body.id) == "PENDING"
    command("jobs run-now -f")
    worker.drain()
    assert app.backend.get_result(body.id) == [1, 2]


def test_a_retry_says_beforehand_that_its_chord_has_ended(app, command, flaky, make_worker):
    chord([flaky.s(), flaky.s()])(app.tasks["add"].s([]))
    make_worker().drain()
    assert command("jobs retry", exit_code=1).startswith(f"{ENDED}\nRetry 1 job?")
    assert command("jobs retry -f").splitlines() == ["1 job retried", ENDED]


def test_a_rollback_covers_all_queues_or_none(redis, command, send, store, fake_worker):
    for queue in ("jobs", "mail"):
        store.set_queue_options(queue, FAIR)
        send("a b", queue, tenant="acme")
        store.classify("test", QueueSpec(queue))
    worker = fake_worker(queues="mail")
    assert "mail still has consumers" in command("rollback", exit_code=1)
    assert redis.client.llen("jobs") == 0
    worker.expire_lease()
    command("rollback")
    assert (redis.client.llen("jobs"), redis.client.llen("mail")) == (2, 2)


@pytest.mark.parametrize(
    "target", [{"queue": "jobs"}, {"queue": "jobs", "tenant": "acme"}, {"task": "work"}]
)
def test_remote_control_takes_the_same_targets(client, send, make_worker, target):
    worker = make_worker(strategies_fair_share=True)
    assert "ok" in worker.control("pause", **target)
    send("a", task_id="a", tenant="acme")
    worker.drain()
    assert client.get_job("a").state == "paused"
    assert client.resume(**target).description.endswith("resumed")


def test_times_are_in_seconds(clock, client, send, fake_worker):
    send("a", task_id="a", expires=60)
    fake_worker().fetch()
    client.pause(queue="jobs", duration=60)
    job, snapshot = client.get_job("a"), client.get_snapshot()
    times = [
        job.started_at,
        job.expires - 60,
        snapshot.now,
        snapshot.workers[0].last_heartbeat,
        snapshot.queues["jobs"].limit.paused_until - 60,
        next(client.iter_audit_log()).time,
    ]
    assert times == pytest.approx([time.time()] * len(times), abs=600)


def test_a_chord_without_a_root_job_is_cancelled_by_the_id_of_its_group(app, client):
    work = app.tasks["work"].si
    result = chord([work("a"), work("b")], work("body")).delay()
    assert client.cancel(JobSelector(workflow_id=result.parent.id)).changed == 2
    assert app.AsyncResult(result.id).ready()


def test_the_last_step_of_a_cancelled_chain_is_revoked_when_the_first_ends(
    app, client, make_worker, log
):
    work = app.tasks["work"].si
    result = (work("a", 1).set(task_id="root") | work("b") | work("c")).delay()
    worker = make_worker()
    worker.drain()
    assert client.cancel(JobSelector(workflow_id="root")).running == 1
    worker.finish()
    worker.drain()
    assert (log.read(), result.state) == (["a"], "REVOKED")
