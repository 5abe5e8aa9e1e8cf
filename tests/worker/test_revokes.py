"""A revoke is stored by its caller, and so needs no running worker."""

from __future__ import annotations

import os
import time
from unittest.mock import Mock

import pytest
from celery import Celery, chord, group, signals
from kombu.exceptions import OperationalError

from celery_strategies import Client, setup
from celery_strategies.broker.store import Store
from tests.support.records import get_records


@pytest.fixture(autouse=True)
def _configure(app):
    app.conf.strategies_fair_share = True


@pytest.fixture
def get_revoked(redis):
    return lambda: sorted(redis.client.zrange("strategies:revoked", 0, -1))


@pytest.mark.parametrize("prefix", ["", "app:"])
@pytest.mark.parametrize(
    "revoke",
    [
        lambda jobs: jobs.revoke(),
        lambda jobs: [job.revoke() for job in jobs.results],
        lambda jobs: [jobs.app.control.revoke(job.id) for job in jobs.results],
        lambda jobs: jobs.app.control.terminate([job.id for job in jobs.results]),
    ],
    ids=["group", "result", "control", "terminate"],
)
def test_a_job_that_is_revoked_while_no_worker_runs_never_runs(
    app, send, make_worker, log, revoke, prefix
):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    revoke(group(app.tasks["work"].s(name) for name in "ab").delay())
    send("other")
    make_worker().drain()
    assert log.read() == ["other"]


def test_a_revoke_ends_a_scheduled_job_in_a_queue_that_only_workers_know(
    app, redis, send, make_worker
):
    worker = make_worker("reports")
    send("later", "reports", task_id="later", countdown=86_400)
    worker.drain()
    worker.stop()
    with Celery(broker=redis.url, set_as_current=False) as other:
        setup(other)
        other.control.revoke("later")
    assert [record.id for record in get_records(redis, "unreported")] == ["later"]


@pytest.mark.parametrize(
    "configure",
    [
        setup,
        lambda app: setup(app, tenant=False),
        lambda app: app.config_from_object({"CELERY_IMPORTS": ["celery_strategies"]}),
        lambda app: app.config_from_object({"CELERY_STRATEGIES_RANKS": {}}, namespace="CELERY"),
    ],
    ids=["setup", "no tenants", "imports", "a setting"],
)
def test_a_revoke_is_stored_however_the_app_is_configured(redis, get_revoked, configure):
    with Celery(broker=redis.url, set_as_current=False) as app:
        configure(app)
        app.control.revoke("a")
    assert get_revoked() == ["a"]


def test_a_revoke_is_stored_on_a_full_redis(app, redis, get_revoked):
    redis.client.config_set("maxmemory", 1)
    try:
        app.control.revoke("a")
    finally:
        redis.client.config_set("maxmemory", 0)
    assert get_revoked() == ["a"]


def test_a_revoke_is_only_broadcast_for_some_workers_other_apps_and_other_brokers(
    app, redis, get_revoked
):
    app.control.revoke("a", ["worker@host"])
    app.control.terminate("b", destination=["worker@host"])
    app.control.revoke("c", pattern="worker*", matcher="glob")
    with Celery(broker=redis.url, set_as_current=False) as plain:
        plain.control.revoke("d")
    with Celery(broker=redis.url, set_as_current=False) as second:
        second.config_from_object({"INSTALLED_APPS": ["celery_strategies"]}, namespace="BILLING")
        second.control.revoke("of a Django project's second app")
    with Celery(broker="memory://", set_as_current=False) as other:
        setup(other)
        other.control.revoke("e")
    assert get_revoked() == []


def test_an_eager_job_is_revoked_without_a_broker(app):
    app.conf.update(task_always_eager=True, broker_url="redis://127.0.0.1:1")
    (job := app.tasks["add"].delay(1, 2)).revoke()
    assert job.state == "REVOKED"


def test_revokes_in_a_loop_open_no_connection(app, redis, get_revoked):
    app.control.revoke("first")
    before = redis.client.info("stats")["total_connections_received"]
    for number in range(20):
        app.control.revoke(str(number))
    assert redis.client.info("stats")["total_connections_received"] == before
    assert len(get_revoked()) == 21


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_revokes_over_its_own_connection(app, redis, get_revoked):
    app.control.revoke("parent")
    before = redis.client.info("stats")["total_connections_received"]
    if (pid := os.fork()) == 0:
        try:
            app.control.revoke("child")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert get_revoked() == ["child", "parent"]
    after = redis.client.info("stats")["total_connections_received"]
    assert after > before
    # The parent's connection has outlasted the child.
    app.control.revoke("again")
    assert redis.client.info("stats")["total_connections_received"] == after


def test_a_lost_connection_raises_the_error_of_a_broadcast(app, start_redis, monkeypatch):
    server, revoke = start_redis(keep=False), Store.revoke
    app.conf.broker_url = server.url
    monkeypatch.setattr(Store, "revoke", lambda *args: (server.stop(), revoke(*args)))
    with pytest.raises(OperationalError):
        app.control.revoke("a")


def test_a_refusal_is_logged_because_the_broadcast_has_succeeded(app, start_redis, caplog):
    server = start_redis("--min-replicas-to-write", "1", keep=False)
    app.conf.broker_url = server.url
    app.control.revoke("a")
    assert "Cannot store a revoke: " in caplog.text


@pytest.fixture
def receiver():
    """Receives ``task_revoked`` in this process."""
    receiver = Mock(__name__="receiver")
    signals.task_revoked.connect(function := lambda request, **_: receiver(request.id))
    yield receiver
    signals.task_revoked.disconnect(function)


def test_task_revoked_is_sent_by_the_caller_only_for_a_waiting_job_that_it_cancels(
    app, send, make_worker, command, receiver
):
    send("cancelled", task_id="cancelled")
    send("revoked", task_id="revoked")
    command("jobs cancel cancelled --force")
    app.control.revoke("revoked")
    receiver.assert_called_once_with("cancelled")
    receiver.reset_mock()
    make_worker().drain()
    receiver.assert_called_once_with("revoked")


def test_cancel_kills_a_process_that_ignores_sigterm_and_the_worker_sends_task_revoked(
    app, send, log, start_worker, command, receiver
):
    start_worker(project="tests.worker.stubborn_project")
    app.send_task("deaf", task_id="a")
    log.wait(1)
    send("next", "jobs", "late", 1)
    assert "1 running job terminated" in command("jobs cancel a --terminate --force")
    assert log.wait(4) == ["deaf", "revoked a", "next", "next done"]
    assert app.backend.get_state("a") == "REVOKED"
    receiver.assert_not_called()


def test_the_worker_sends_task_revoked_for_a_job_that_stops_at_a_checkpoint(
    app, log, start_worker, command, receiver
):
    start_worker(project="tests.worker.stubborn_project")
    app.send_task("attentive", task_id="a")
    log.wait(1)
    command("jobs cancel a --force")
    assert log.wait(2) == ["attentive", "revoked a"]
    receiver.assert_not_called()


@pytest.mark.parametrize("skew", [-3600, 3600, None], ids=["slow", "fast", "no time"])
def test_a_revoke_covers_earlier_jobs_and_no_later_ones_whatever_the_producers_clock(
    app, redis, make_worker, log, skew
):
    def publish(name, task_id):
        options = {} if skew is None else {"sent_at": time.time() + skew}
        with Celery(broker=redis.url, set_as_current=False) as producer:
            producer.send_task("work", [name], task_id=task_id, queue="jobs", **options)

    publish("old a", "a")
    app.control.revoke(["a", "b"])
    publish("new a", "a")
    publish("new b", "b")
    assert [job.is_revoked for job in Client(app).list_jobs().jobs] == [True, False, False]
    make_worker().drain()
    assert log.read() == ["new a", "new b"]


@pytest.mark.parametrize("has_tenants", [False, True])
def test_deep_in_a_backlog_the_time_of_publication_decides(
    app, send, make_worker, log, receiver, has_tenants
):
    app.conf.strategies_fair_share = has_tenants
    send("old", task_id="a")
    send("x " * 101)
    app.control.revoke("a")
    send("new", task_id="a")
    assert [job.is_revoked for job in Client(app).list_jobs(limit=None).jobs] == [True] + [
        False
    ] * 102
    make_worker().drain()
    assert log.read() == ["x"] * 101 + ["new"]
    receiver.assert_called_once_with("a")


def test_an_id_that_a_worker_learns_from_another_cancels_nothing_in_redis(
    app, send, make_worker, get_revoked
):
    send("a", "other", task_id="a")
    make_worker().control("hello", from_node="old@host", revoked=["a"])
    assert get_revoked() == []
    assert not Client(app).get_job("a").is_revoked


def test_a_revoked_member_fails_its_chord_without_waiting_for_its_eta(app, make_worker):
    add = app.tasks["add"]
    body = chord([add.s(1, 1), add.s(2, 2).set(task_id="a", countdown=3600)])(add.s(1))
    worker = make_worker()
    worker.drain()
    app.control.revoke("a")
    worker.drain()
    assert body.state == "FAILURE"


def test_a_revoked_failure_is_retried_by_its_id_once_workers_have_forgotten_it(
    app, clock, send, make_worker, command, log
):
    send("a", "jobs", "fail", task_id="a")
    worker = make_worker()
    worker.drain()
    clock.advance(1)
    app.control.revoke("a")
    assert "skipped: revoked" in command("jobs retry a -f", 1)
    clock.advance(3 * 3600 + 1)
    assert "skipped: revoked" in command("jobs retry -f")
    assert command("jobs retry a -f") == "1 job retried\n"
    worker.drain()
    assert log.read() == ["a", "a"]


def test_a_revoked_job_does_not_keep_a_deleted_queue(app, redis, send, make_worker):
    send("a", task_id="a", countdown=3600)
    worker = make_worker()
    worker.drain()
    worker.stop()
    app.control.revoke("a")
    with app.connection_for_write() as connection:
        queue = app.amqp.queues["jobs"].bind(connection.default_channel)
        queue.declare()
        queue.delete()
    assert not redis.client.exists("strategies:records", "strategies:{jobs}:state")


@pytest.fixture
def loop_clock(clock, monkeypatch):
    """The clock, which also times the turns of reports and jobs."""
    monkeypatch.setattr("celery_strategies.consumer.mixin.time", Mock(monotonic=clock.time))
    return clock


def test_revoked_jobs_are_reported_after_the_last_ack_and_before_the_next_job(
    loop_clock, redis, send, make_worker, log, receiver
):
    worker = make_worker()
    send("first")
    worker.step()
    for name in "abc":
        send(name, task_id=name)
    send("last")
    worker.control("revoke", task_id=list("abc"))
    seen = []
    receiver.side_effect = lambda _: seen.append((log.read(), get_records(redis, "running")))
    while worker.step():
        pass
    assert seen == [(["first"], [])] * 3
    assert log.read() == ["first", "last"]


def test_reports_that_fail_do_not_hold_up_jobs(app, send, make_worker, log, monkeypatch):
    worker = make_worker()
    for name in "abc":
        send(name, task_id=name)
    worker.control("revoke", task_id=list("ab"))
    monkeypatch.setattr(app.backend, "store_result", Mock(side_effect=OSError))
    worker.step()
    assert log.read() == ["c"]


def test_explain_says_that_a_revoked_job_runs_on(app, make_worker, command):
    job = app.tasks["work"].delay("a", 1)
    make_worker().step()
    job.revoke()
    assert "it ends as usual and its next steps start" in " ".join(
        command(f"explain {job.id}").split()
    )


def test_a_report_does_not_repeat_a_job_whose_ack_a_failover_has_lost(
    redis, send, make_worker, log
):
    worker = make_worker()
    send("a", task="late")
    worker.step()
    replica = {key: redis.client.dump(key) for key in redis.client.keys("strategies:*")}
    send("b")
    worker.step()
    for key, value in replica.items():
        redis.client.restore(key, 0, value, replace=True)
    worker.control("revoke", task_id="other")
    worker.drain()
    assert log.read() == ["a", "a done", "b"]


def test_slow_reports_take_turns_with_jobs(loop_clock, send, make_worker, log, receiver):
    worker = make_worker()
    for name in "abcdef":
        send(name, task_id=name)
    worker.control("revoke", task_id=list("abcdef"))
    send("first second")
    jobs_done = []

    def clean_up(_):
        jobs_done.append(len(log.read()))
        loop_clock.advance(0.4)

    receiver.side_effect = clean_up
    while worker.step():
        pass
    assert jobs_done == [0, 0, 0, 2, 2, 2]
