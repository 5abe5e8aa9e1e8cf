"""Doing what a finding's hint says ends the problem.

The remedies for crowding are in test_crowding.py, ``repair`` and ``rollback`` in test_doctor.py, the stock order and
stock workers in tests/worker, and partitions in tests/contrib/cluster.
"""

from __future__ import annotations

import time
from contextlib import contextmanager

import pytest

from celery_strategies import setup
from celery_strategies.admin.diagnosis import doctor
from celery_strategies.admin.diagnosis.doctor import run_checks
from celery_strategies.broker.models import LimitId, QueueOptions, QueueSpec, TaskLimit
from celery_strategies.broker.models.stats import encode_stats_entry
from celery_strategies.settings import LimitRule, parse_limit_rule
from celery_strategies.worker import checks

pytestmark = pytest.mark.slow


@pytest.fixture
def remedy(app, monkeypatch):
    """Expect a hint before a ``with`` block, and no finding of its kind afterwards."""
    monkeypatch.setattr(doctor, "poll_stock_workers", lambda *_: {})  # It takes a second.

    @contextmanager
    def remedy(text):
        [finding] = [each for each in run_checks(app) if text in each.hint]
        yield finding.hint.removeprefix("celery strategies ")
        assert not [each for each in run_checks(app) if each.check in (finding.check, "broker")]

    return remedy


@pytest.mark.parametrize(
    ("setting", "wrong", "hint", "right"),
    [
        ("maxmemory-policy", "allkeys-lru", "set it to noeviction", "noeviction"),
        ("maxmemory", "1", "raise maxmemory", "1gb"),
        ("maxclients", "1", "raise maxclients", "100"),
        ("appendonly", "no", "set appendonly to yes", "yes"),
    ],
)
def test_changing_a_setting_of_redis_as_advised_ends_the_finding(
    app, start_redis, remedy, setting, wrong, hint, right
):
    checks.register("server")(checks.server.check_persistence)
    server = start_redis()
    server.client.config_set(setting, wrong)
    app.conf.broker_url = server.url
    with remedy(hint):
        server.client.config_set(setting, right)


@pytest.mark.parametrize(
    ("denied", "hint"),
    [("info", "allow INFO"), ("ltrim", "allow all commands"), ("bzpopmin", "BZPOPMIN")],
)
def test_granting_a_permission_as_advised_ends_the_finding(app, start_redis, remedy, denied, hint):
    server = start_redis()
    app.conf.broker_url = server.url
    server.client.execute_command("ACL", "SETUSER", "default", f"-{denied}")
    with remedy(hint):
        server.client.execute_command("ACL", "SETUSER", "default", f"+{denied}")


def test_the_primary_of_a_replica(app, start_redis, remedy):
    app.conf.broker_url = start_redis("--replicaof", "127.0.0.1", str(start_redis().port)).url
    with remedy("use its primary") as hint:
        app.conf.broker_url = f"redis://{hint.split()[-1]}"


@pytest.mark.parametrize(
    ("setting", "wrong", "hint", "right"),
    [
        ("strategies_strategy", "fastest", "correct the setting", "max_len"),
        ("imports", ["no_such_module"], "correct the import", []),
        ("worker_lost_wait", 60, "remove it", None),
    ],
)
def test_a_setting_of_the_app(app, remedy, setting, wrong, hint, right):
    app.conf[setting] = wrong
    with remedy(hint):
        app.conf[setting] = right
        app.loader.__dict__.pop("default_modules", None)


def test_options_of_a_task_that_have_no_effect(app, remedy):
    @app.task(name="export", shared=False, time_slice=5, checkpoint_timeout=60)
    def task(): ...

    with remedy("remove time_slice"):
        task.resumable = True
    app.conf.strategies_pool = "threads"
    with remedy("a prefork worker"):
        app.conf.strategies_pool = "prefork"


@pytest.mark.parametrize(
    "settings",
    [{"strategies_fair_share": True}, {"strategies_limits": {"queues": {"jobs": {"to": 1}}}}],
    ids=str,
)
def test_a_restart_with_the_same_settings(app, make_worker, remedy, settings):
    worker = make_worker()
    app.conf.update(settings)
    with remedy("the same settings"):
        worker.stop()
        make_worker()


@pytest.mark.parametrize(
    "target", ["--queue jobs", "--task work", "--tenant '-a b'", "--queue jobs --tenant '-a b'"]
)
def test_resuming_as_advised_ends_the_finding(make_worker, command, send, log, remedy, target):
    worker = make_worker(strategies_fair_share=True)
    command(f"pause {target}")
    send("a", tenant="-a b")
    worker.drain()
    assert log.read() == []
    with remedy("resume") as hint:
        command(hint)
    worker.drain()
    assert log.read() == ["a"]


def test_a_pause_of_an_unknown_author_is_not_simply_to_be_resumed(
    app, redis, store, make_worker, command
):
    make_worker().drain()
    command("pause --queue jobs")
    assert redis.client.delete(*redis.client.keys(store.keys.audit_log("*")))
    [message] = [each.message for each in run_checks(app) if each.check == "paused"]
    assert message == "queue jobs is paused indefinitely. Resume it only if the reason is gone"


def test_a_worker_for_a_queue_without_one(make_worker, send, log, remedy):
    send("a", "mistyped")
    with remedy("start one with -P strategies -Q") as hint:
        make_worker(hint.split()[-1]).drain()
    assert log.read() == ["a"]


def test_a_queue_whose_only_worker_is_stopping(app, send, fake_worker, remedy):
    send("a")
    fake_worker("old", stopping=True)
    [finding] = run_checks(app)
    assert finding.message == "no worker consumes jobs, because worker old is stopping"
    with remedy("wait, or add workers under other names"):
        fake_worker("new")


def test_a_rollback_for_a_dead_worker(clock, redis, fake_worker, send, command, remedy):
    send("a")
    fake_worker().fetch()
    clock.advance(200)
    with remedy("for stock workers run `celery strategies rollback`"):
        command("rollback")
    assert redis.client.llen("jobs") == 1


def test_a_live_worker_for_a_dead_one(clock, fake_worker, make_worker, send, log, remedy):
    send("a")
    dead = fake_worker()
    dead.fetch()
    clock.advance(200)
    with remedy("start a worker with -P strategies, or"):
        make_worker().run_for(clock, 30)
    assert log.read() == ["a"]


@pytest.mark.parametrize(
    ("hint", "queues", "slots", "strategy"),
    [
        ("-Q jobs", "jobs", 1, "priority"),
        ("add slots", "alerts,jobs", 4, "priority"),
        ("--strategy least_busy", "alerts,jobs", 2, "least_busy"),
    ],
)
def test_each_way_out_of_starvation(
    clock, store, send, log, fake_worker, make_worker, remedy, hint, queues, slots, strategy
):
    send("a b c", "alerts", "work", 1)
    send("starving")
    assert all(map(fake_worker("web1", "alerts jobs", 2).fetch, range(2)))
    store.maintain_queues([QueueSpec("jobs")])
    clock.advance(70)
    with remedy(hint):
        store.unregister("web1")
        make_worker(queues, slots=slots, strategies_strategy=strategy).drain()
    assert "starving" in log.read()


@pytest.mark.parametrize(
    ("limit", "busy_slots", "hint", "raised", "slots"),
    [
        (1, 0, "raise the limit", "2", 4),
        ("25%", 0, "raise the percentage", "50%", 4),
        ("25%", 3, "add slots", "25%", 8),
    ],
)
def test_more_room_for_a_queue_at_its_limit(
    app, store, send, command, fake_worker, remedy, limit, busy_slots, hint, raised, slots
):
    rule = parse_limit_rule("limit", {"to": limit})
    store.set_queue_options("jobs", QueueOptions(queue_limit=rule))
    for _ in range(2):
        app.send_task("work", sent_at=time.time() - 3600)
    assert [bool(fake_worker().fetch(slot)) for slot in range(2)] == [True, False]
    send("other " * busy_slots, "mail")
    for slot in range(busy_slots):
        assert fake_worker(queues="jobs mail").fetch(3 - slot)
    with remedy(hint) as whole_hint:
        assert ("slots" in whole_hint) == bool(busy_slots)
        command(f"set-limit --queue jobs --to {raised}")
        assert fake_worker(queues="jobs mail", slots=slots).fetch(4 if busy_slots else 1)


def test_the_command_for_failed_jobs_shows_their_error(make_worker, redis, command, remedy):
    redis.client.lpush("jobs", "not a message")
    make_worker().drain()
    with remedy("jobs failures") as hint:
        assert "InvalidTaskError" in command(hint)
        command("jobs delete --state failed --force")


def test_the_command_for_a_back_off_ends_it(store, send, fake_worker, command, remedy):
    send("a")
    job = fake_worker().fetch()
    store.acquire_limits(job.tag, [TaskLimit("api", LimitRule(1))])
    entry = encode_stats_entry("backoff", "work", 1)
    store.back_off(job.tag, job.message, 60, [LimitId.for_task("api")], entry)
    assert "backing off until" in command("limits")
    with remedy("--task api --reset") as hint:
        command(hint)


def test_raising_a_limit_that_a_tenant_uses_up(
    app, clock, store, send, fake_worker, command, remedy
):
    app.conf.strategies_fair_share = True
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    web1, limit = fake_worker(), TaskLimit("api", LimitRule(1))
    for slot, tenant in enumerate(("acme", "bolt")):
        send("a", tenant=tenant)
        web1.acquire(web1.fetch(slot), limit)
    clock.advance(20)
    with remedy("raise the limit"):
        command("set-limit --task api --to 2")
        assert web1.acquire(web1.fetch(1), limit)


def test_matching_the_priority_levels_as_advised_ends_the_finding(
    app, redis, send, log, make_worker, remedy
):
    send("a")
    redis.client.rename("jobs", "jobs\x06\x162")  # As by a producer with more levels.
    with remedy("strategies_priority_levels"):
        app.conf.strategies_priority_levels = 10
        make_worker().drain()
    assert log.read() == ["a"]


def test_a_tenant_function_for_jobs_without_a_tenant(app, store, send, make_worker, remedy):
    tenants = {}
    setup(app, tenant=lambda job: tenants.get(job.args[0]))
    worker = make_worker()
    send("a")
    store.classify("test", QueueSpec("jobs"))
    with remedy("what the tenant function returns"):
        worker.drain()
        tenants["a"] = "acme"
        send("a")
        assert store.classify("test", QueueSpec("jobs")) == 1


def test_the_command_for_a_stopped_queue_lists_the_job_to_delete(
    app, make_worker, send, log, command, remedy
):
    app.conf.strategies_single_active_consumer = ["the ledger"]
    worker = make_worker("the ledger", strategies_stop_at_failure=["the ledger"])
    send("boom", "the ledger", "fail")
    send("next", "the ledger")
    worker.drain()
    assert "next" not in log.read()
    with remedy("jobs list") as hint:
        _, row = command(hint).splitlines()
        command(f"jobs delete {row.split()[0]} --force")
    worker.drain()
    assert "next" in log.read()


def test_the_command_for_endless_retries_shows_their_cause(app, make_worker, command, remedy):
    errors = [TimeoutError("no reply")]

    @app.task(name="call hook", shared=False, bind=True)
    def hook(task):
        if errors:
            raise task.retry(exc=errors[0])

    worker = make_worker()
    for _ in range(4):
        hook.delay()
    worker.drain()
    with remedy("jobs list") as hint:
        assert command(hint).count("raised TimeoutError: no reply") == 4
        errors.clear()
        command("jobs run-now --force")
        worker.drain()
