"""Cancelling jobs, by command and from an application. Also what a retry does with a job's saved state."""

from __future__ import annotations

import json
import time
from unittest.mock import Mock

import pytest
from celery import chord, signals

from celery_strategies import Client, JobSelector, debounce, setup, unique
from celery_strategies.admin.jobs import cancel, operation
from celery_strategies.broker.constants import CHECKPOINT_PROPERTY
from celery_strategies.broker.models import Placement, QueueOptions, QueueSpec, RaisedError
from celery_strategies.broker.operations.audit import iter_audit_log
from celery_strategies.broker.operations.queries import MAX_EDITED_LENGTH, get_time
from celery_strategies.resumable.models import Checkpoint
from tests.support import signing
from tests.support.client import cancel_job

FAIR = QueueOptions(tenant_header="fair_key")
RUNS_ON = "stop at the next checkpoint. A job that never calls checkpoint() runs on to its end"


@pytest.fixture
def get_revoked(redis):
    return lambda: sorted(redis.client.zrange("strategies:revoked", 0, -1))


@pytest.fixture
def revoke(app, monkeypatch):
    """Replaces Celery's remote control command."""
    monkeypatch.setattr(app.control, "revoke", Mock())
    monkeypatch.setattr(cancel, "TERMINATION_TIMEOUT", 0)
    return app.control.revoke


@pytest.fixture
def start(send, fake_worker):
    """Make a job run on a worker of its own, and return the reservation."""

    def start(name, pool="prefork", **options):
        send(name, task_id=name, **options)
        return fake_worker(f"worker of {name}", pool=pool).fetch()

    return start


@pytest.fixture
def queues(app):
    queues = Client(app)
    yield queues
    queues.close()


def test_a_waiting_job_ends_as_revoked_and_fails_its_chord(app, redis, command, make_worker, log):
    app.conf.update(result_backend=redis.url, worker_enable_remote_control=False)
    add = app.tasks["add"]
    header = [add.s(1, 1).set(task_id="a"), add.s(2, 2).set(task_id="b")]
    chord(header, add.s(1).set(task_id="body"))()
    worker = make_worker()
    assert command("jobs cancel a -f") == "1 job cancelled\n"
    worker.drain()
    states = [app.backend.get_state(name) for name in ("a", "b", "body")]
    assert states == ["REVOKED", "SUCCESS", "FAILURE"]


def test_a_cancel_is_counted_confirmed_and_audited(command, send, start, store, get_revoked):
    store.keep_failed(start("failed").tag, RaisedError("KeyError", "", ""))
    start("runs")
    send("waits", task_id="waits")
    send("other", "jobs", "late")
    assert command("jobs cancel --task work --dry-run").splitlines() == [
        "2 jobs would be cancelled",
        f"1 running job would {RUNS_ON}",
    ]
    assert "Cancel 2 jobs? This cannot be undone." in command("jobs cancel --task work", 1)
    assert "cancel applies only to jobs that are" in command("jobs cancel --state failed", 1)
    assert (get_revoked(), list(iter_audit_log(store))) == ([], [])

    assert command("jobs cancel --task work -f").splitlines() == [
        "2 jobs cancelled",
        f"1 running job will {RUNS_ON}",
    ]
    assert get_revoked() == ["runs", "waits"]
    [entry] = iter_audit_log(store)
    assert (entry.action, entry.details) == ("cancel jobs", {"task": "work", "changed": 2})
    assert "revoked: stops at its next checkpoint" in command("jobs list runs")
    assert "It is revoked" in command("explain runs")
    assert "not cancelled: failed gone." in command("jobs cancel failed gone runs -f", 1)


def test_workers_are_told_only_of_jobs_that_do_not_run(command, send, start, revoke):
    start("runs")
    send("waits", task_id="waits")
    command("jobs cancel -f")
    revoke.assert_called_once_with(["waits"], terminate=False)


def test_workers_are_not_told_of_jobs_that_have_ended_during_the_search(
    command, send, start, store, fake_worker, revoke, monkeypatch
):
    """Before version 5.7, Celery would replace their results with REVOKED."""
    running = start("runs")
    send("starts", task_id="starts")
    send("waits", task_id="waits")

    def end_two_first(cancellation, *args, apply=cancel.Cancellation.apply):
        store.ack(running.tag)
        store.keep_failed(fake_worker().fetch().tag, RaisedError("KeyError", "", ""))
        return apply(cancellation, *args)

    monkeypatch.setattr(cancel.Cancellation, "apply", end_two_first)
    command("jobs cancel -f")
    revoke.assert_called_once_with(["waits"], terminate=False)


def test_a_job_that_starts_during_the_search_is_terminated(
    command, send, store, fake_worker, revoke, monkeypatch
):
    send("a", task_id="a")
    fetched = []

    def fetch_first(cancellation, *args, apply=cancel.Cancellation.apply):
        fetched.append(fake_worker(pool="prefork").fetch())
        return apply(cancellation, *args)

    monkeypatch.setattr(cancel.Cancellation, "apply", fetch_first)
    monkeypatch.setattr(cancel, "TERMINATION_TIMEOUT", 3600)
    monkeypatch.setattr(cancel, "time", Mock(monotonic=lambda: 0))
    cancel.time.sleep.side_effect = lambda _: store.ack(fetched[0].tag)
    assert command("jobs cancel a --terminate -f") == "1 job cancelled\n1 running job terminated\n"
    revoke.assert_called_once_with(["a"], terminate=True)


@pytest.mark.parametrize(
    ("kind", "reason", "is_tried"),
    [
        ("threads", "the threads pool cannot terminate a job", False),
        ("solo", "the solo pool cannot terminate a job", False),
        ("asyncio", "the asyncio pool terminates only async def tasks", True),
        ("prefork", "still running after 0 s", True),
    ],
    ids=["threads", "solo", "asyncio", "prefork"],
)
def test_a_job_that_is_not_terminated_is_an_error(
    command, start, revoke, get_revoked, kind, reason, is_tried
):
    start("a", kind)
    assert command("jobs cancel a --terminate -f", 1).splitlines()[:3] == [
        "1 job cancelled",
        f"1 running job not terminated: {reason}",
        f"1 running job will {RUNS_ON}",
    ]
    assert (get_revoked(), revoke.called) == (["a"], is_tried)


def test_a_dry_run_says_what_cannot_be_terminated(app, command, send, start, fake_worker):
    start("a")
    send("b")
    dead = fake_worker("dead")
    dead.fetch()
    dead.expire_lease()
    assert command("jobs cancel --terminate --dry-run").splitlines()[1:3] == [
        "1 running job would be terminated",
        "1 running job would not be terminated: the worker sends no heartbeats",
    ]
    app.conf.worker_enable_remote_control = False
    result = json.loads(command("jobs cancel --terminate --dry-run --json"))
    assert result["not_terminated"] == {"remote control is disabled": 2}


def test_a_message_that_is_not_a_task_is_skipped(app, command, get_revoked):
    with app.producer_or_acquire() as producer:
        producer.publish({}, routing_key="jobs", correlation_id="a")
    assert "1 job skipped: no task in the headers" in command("jobs cancel -f")
    assert get_revoked() == []


def test_a_cancel_outlasts_the_eta_of_a_job_that_a_slot_is_scheduling(
    clock, command, start, store, make_worker, log
):
    reservation = start("a", countdown=86_400)
    command("jobs cancel a -f")
    store.schedule(reservation.tag, get_time(store) + 86_400)
    clock.advance(86_401)
    make_worker().drain()
    assert (log.read(), command("jobs list")) == ([], "No job matches.\n")


def test_a_running_job_is_cancelled_although_redis_keeps_no_more_revokes(
    command, start, store, queues, get_revoked, monkeypatch
):
    monkeypatch.setattr(cancel, "REVOKE_RETENTION", (REVOKE_RETENTION[0], 2))
    start("a")
    store.revoke(["x", "y"])
    assert command("jobs cancel a -f").startswith("1 job cancelled\n")
    assert queues.get_job("a").is_revoked
    assert get_revoked() == ["x", "y"]


def test_more_jobs_can_be_cancelled_than_redis_keeps_revokes(
    redis, command, send, start, queues, monkeypatch
):
    monkeypatch.setattr(cancel, "REVOKE_RETENTION", (REVOKE_RETENTION[0], 2))
    start("a")
    for name in "bcde":
        send(name, task_id=name)
    assert "5 jobs cancelled" in command("jobs cancel -f")
    assert (queues.get_job("a").is_revoked, redis.client.llen("jobs")) == (True, 0)


@pytest.mark.parametrize("place", ["new", "classified", "paused", "scheduled", "ordered retry"])
def test_a_waiting_job_is_gone_at_once_and_blocks_nothing(
    app, command, send, store, queues, fake_worker, place
):
    app.conf.worker_enable_remote_control = False
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key", ordered=True))
    for name in "ab":
        send(name, task_id=name, tenant="acme")
    worker = fake_worker()
    if place != "new":
        store.classify("test", QueueSpec("jobs"))
    if place in ("scheduled", "ordered retry"):
        placement = Placement.FRONT if place == "scheduled" else Placement.KEEP_POSITION
        store.schedule(worker.fetch().tag, time.time() + 600, placement)
    if place == "paused":
        command("pause --queue jobs")
    assert cancel_job(queues, "a", tenant="acme")
    assert (queues.get_job("a"), app.backend.get_state("a")) == (None, "REVOKED")
    if place == "paused":
        command("resume --queue jobs")
    assert json.loads(worker.fetch().message)["headers"]["id"] == "b"


def test_a_cancel_deep_in_a_list_leaves_the_rest_to_stock_workers(redis, send, store, queues):
    store.set_queue_options("jobs", FAIR)
    send("x " * (MAX_EDITED_LENGTH + 1), tenant="acme")
    send("a", task_id="a", tenant="acme")
    send("y", tenant="acme")
    last, _, *others = redis.client.lrange("jobs", 0, -1)
    assert cancel_job(queues, "a")
    assert redis.client.lrange("jobs", 0, -1) == [last, *others]


@pytest.mark.parametrize("mover", ["worker", "operator"])
def test_a_job_that_moves_before_its_removal_is_followed_and_announced_once(
    app, redis, command, send, store, queues, revoke, request, mover
):
    def move(*_, **__):
        if mover == "worker":
            store.classify("test", QueueSpec("jobs"))
        else:
            command("jobs move --to other --create -f")

    def receive(sender, request, **_):
        received.append((sender.name, request.id))

    received, revoke.side_effect = [], move
    signals.task_revoked.connect(receive)
    request.addfinalizer(lambda: signals.task_revoked.disconnect(receive))
    store.set_queue_options("jobs", FAIR)
    send("a", task_id="a", tenant="acme")
    with redis.client.pubsub() as events:
        events.psubscribe("*celeryev*")
        assert events.get_message(timeout=10)
        assert cancel_job(queues, "a", queue="jobs")
        assert (queues.get_job("a"), received) == (None, [("work", "a")])
        assert events.get_message(timeout=10)["channel"].endswith("task.revoked")


def test_a_chain_and_its_chord_end_without_a_worker(app, queues):
    add = app.tasks["add"]
    steps = add.s(1, 1).set(task_id="a") | add.s(1).set(task_id="b")
    chord([steps, add.s(1, 1).set(task_id="c")], add.s(1).set(task_id="body"))()
    assert all(cancel_job(queues, name) for name in "ac")
    states = [app.backend.get_state(name) for name in ("a", "b", "body")]
    assert states == ["REVOKED", "REVOKED", "FAILURE"]


def test_a_job_stays_if_its_state_cannot_be_stored(app, send, queues, monkeypatch):
    send("a", task_id="a")
    monkeypatch.setattr(app.backend, "store_result", Mock(side_effect=RuntimeError))
    with pytest.raises(RuntimeError):
        cancel_job(queues, "a")
    assert queues.get_job("a").is_revoked


def test_only_a_verified_message_gets_an_outcome(app, send, command, queues):
    app.conf.update(signing.SETTINGS)
    send("a", task_id="a", serializer="signed")
    send("b", task_id="b", serializer="json")
    assert command("jobs cancel -f").splitlines() == [
        "1 job cancelled",
        "1 job skipped: only revoked, because this app cannot read the body",
    ]
    assert [app.backend.get_state(name) for name in "ab"] == ["REVOKED", "PENDING"]
    assert queues.get_job("b").is_revoked


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_a_waiting_job_leaves_no_key(app, redis, queues, decorator):
    @app.task(name="sync", shared=False)
    @decorator
    def sync(): ...

    [job_id] = {sync.delay().id, sync.delay().id}
    assert cancel_job(queues, job_id)
    assert redis.client.keys("*unique*") + redis.client.keys("*generation*") == []


def test_a_cancelled_running_job_absorbs_no_call(app, store, queues, fake_worker):
    @app.task(name="sync", shared=False)
    @unique(until="end")
    def sync(): ...

    first, reservation = sync.delay().id, fake_worker().fetch()
    assert cancel_job(queues, first)
    second = sync.delay().id
    store.ack(reservation.tag)
    assert first != second == sync.delay().id


def test_the_retry_of_a_cancelled_job_does_not_run_after_the_revoke_has_expired(
    app, redis, queues, make_worker
):
    @app.task(name="flaky", shared=False, bind=True, ignore_result=False)
    def flaky(self):
        if not self.request.retries:
            assert cancel_job(queues, self.request.id)
            retry = self.retry(countdown=0, throw=False)
            redis.client.delete("strategies:revoked")
            raise retry

    worker, result = make_worker(), flaky.delay()
    worker.drain()
    assert result.state == "REVOKED"


def test_an_application_cancels_only_the_jobs_of_the_given_tenant(
    app, queues, send, start, store, get_revoked
):
    app.conf.strategies_fair_share = True
    store.keep_failed(start("failed", tenant="acme").tag, RaisedError("KeyError", "", ""))
    start("runs", "threads", tenant="acme")
    send("waits", task_id="waits", tenant="acme")
    assert not any(cancel_job(queues, name, tenant="bolt") for name in ("runs", "waits"))
    assert not any(cancel_job(queues, name) for name in ("failed", "gone"))
    assert get_revoked() == []
    assert cancel_job(queues, "waits", queue="jobs", tenant="acme")
    assert (queues.get_job("waits"), queues.get_job("runs").is_revoked) == (None, False)
    result = queues.cancel(JobSelector(ids=["runs"]), terminate=True)
    assert result.not_terminated == {"the threads pool cannot terminate a job": 1}
    assert get_revoked() == ["runs", "waits"]


@pytest.mark.parametrize("option", ["", "--start-over"])
def test_a_retry_keeps_the_saved_state_unless_it_starts_over(
    redis, command, send, store, fake_worker, option
):
    saved = Checkpoint("Nw==", "application/json", "utf-8", 0.7)
    send("a")
    envelope = json.loads(redis.client.rpop("jobs"))
    envelope["properties"][CHECKPOINT_PROPERTY] = saved._asdict()
    redis.client.lpush("jobs", json.dumps(envelope))
    store.keep_failed(fake_worker().fetch().tag, RaisedError("KeyError", "", ""))
    assert command(f"jobs retry -f {option}") == "1 job retried\n"
    envelope = json.loads(fake_worker().fetch().message)
    assert Checkpoint.from_envelope(envelope) == (None if option else saved)
    assert next(iter_audit_log(store)).details.get("start_over") == (True if option else None)


@pytest.mark.parametrize("place", ["new", "classified", "scheduled"])
@pytest.mark.parametrize("detour", ["none", "move", "rollback", "edit"])
def test_a_revoked_job_does_not_run_after_days_and_detours(
    app, clock, redis, command, send, store, make_worker, log, monkeypatch, place, detour
):
    app.conf.update(strategies_fair_share=place == "classified", imports=["celery_strategies"])
    setup(app)
    for name in "ab":
        send(name, task_id=name, tenant="acme", countdown=60 if place == "scheduled" else None)
    if place != "new":
        first = make_worker()
        first.drain() if place == "scheduled" else store.classify("test", QueueSpec("jobs"))
        first.stop()
    store.revoke(["a"])
    if place != "new":  # The record is enough.
        redis.client.delete("strategies:revoked")
    clock.advance(30 * 86_400)
    if detour == "edit":
        monkeypatch.setattr(operation, "MAX_EDITED_LENGTH", 0)
    lines = {
        "move": "jobs move --to other --create -f",
        "rollback": "rollback",
        "edit": "jobs delete --task late -f",
    }
    command(lines.get(detour, "status"))
    make_worker("jobs,other").drain()
    assert log.read() == ["b"]


def test_a_stock_worker_does_not_run_a_revoked_job_after_a_rollback(
    command, send, store, start_worker, log
):
    store.set_queue_options("jobs", FAIR)
    for name in "abc":
        send(name, task_id=name, tenant="acme")
    store.classify("test", QueueSpec("jobs"))
    store.revoke(["a"])
    command("jobs cancel b -f")
    assert command("rollback").startswith("2 jobs moved")
    start_worker(stock=True, pool="solo")
    assert log.wait(1) == ["c"]


def test_a_failed_import_of_the_tasks_is_reported_once(
    app, command, get_revoked, revoke, caplog, monkeypatch
):
    app.conf.imports = ["no_such_module"]
    monkeypatch.setattr(cancel, "BATCH_SIZE", 1)
    for task_id in "ab":
        app.send_task("not.imported", task_id=task_id, queue="jobs")
    command("jobs cancel a b --force")
    assert get_revoked() == ["a", "b"]
    assert sum("no_such_module" in message for message in caplog.messages) == 1
