"""Which calls of unique and debounced tasks are published, and how their keys end. No worker runs here."""

from __future__ import annotations

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from celery import Celery, chain, chord, group
from celery.backends.rpc import RPCBackend
from kombu import Exchange, Producer, Queue

from celery_strategies import ImproperlyConfigured, UniqueKeyError, debounce, publish, unique
from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.models import FailureCause, RequeueReason
from celery_strategies.contrib.deduplication.models import UniqueClaim
from celery_strategies.contrib.deduplication.stock import release_unique
from celery_strategies.contrib.deduplication.store import await_result
from tests.admin import conftest as admin_fixtures
from tests.support.packing import read_messages

store, fake_worker = admin_fixtures.store, admin_fixtures.fake_worker


@pytest.fixture
def declare(app):
    """Return a new task with a decorator."""

    def declare(decorator, name="sync", **options):
        def sync(account, region="eu", **extra): ...

        return app.task(name=name, shared=False, lazy=False, **options)(decorator(sync))

    return declare


@pytest.fixture
def jobs(app, store):
    return Client(app)


@pytest.fixture
def web1(fake_worker):
    return fake_worker()


def get_unique_keys(redis):
    return redis.client.keys("*:unique*")


def test_equal_arguments_make_a_duplicate_however_they_are_passed(declare, redis):
    sync = declare(unique())
    first = sync.delay("acme", a=1, b=2)
    same = [
        sync.delay(account="acme", b=2, a=1),
        sync.delay("acme", "eu", a=1, b=2),
        sync.s("acme", a=1, b=2).delay(),
    ]
    other = [
        sync.delay("acme"),
        sync.delay("acme", "us", a=1, b=2),
        declare(unique(), "other").delay("acme", a=1, b=2),
    ]
    assert {result.id for result in same} == {first.id}
    assert len({result.id for result in (first, *other)}) == redis.client.llen("jobs") == 4


def test_a_key_function_leaves_the_tenant_in_the_key_but_not_the_queue(app, declare):
    app.conf.strategies_fair_share = True
    sync = declare(unique(key=lambda account: account))
    calls = [("acme", "jobs"), ("acme", "other"), ("bolt", "jobs")]
    first, same, other = (
        sync.apply_async([1], headers={"fair_key": tenant}, queue=queue).id
        for tenant, queue in calls
    )
    assert first == same != other


def test_a_tenant_is_not_mixed_with_a_group_of_the_same_name(app, declare):
    app.conf.update(strategies_fair_share=True, strategies_group_mode="fifo")
    sync = declare(unique())
    ids = {sync.apply_async([1], headers={name: "acme"}).id for name in ("fair_key", "group_key")}
    assert len(ids) == 2


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
@pytest.mark.parametrize(
    "settings",
    [
        {"strategies_fair_share": lambda _: 1 / 0},
        {"strategies_fair_share": lambda _: object()},
        {"strategies_fair_share": "no.such:function"},
    ],
    ids=["error", "invalid name", "invalid setting"],
)
def test_calls_whose_tenant_is_unknown_are_never_merged(app, declare, decorator, settings):
    app.conf.update(settings)
    sync = declare(decorator)
    assert sync.delay(1).id != sync.delay(1).id


def test_a_key_function_selects_and_exempts(declare):
    sync = declare(unique(key=lambda account, *_: account or None))
    assert sync.delay("acme", "eu").id == sync.delay("acme", "us").id
    assert sync.delay("").id != sync.delay("").id


def test_the_decorator_also_goes_above_a_lazy_task_and_applies_to_send_task(app):
    @unique()
    @app.task(name="above", bind=True, autoretry_for=(KeyError,), shared=False)
    def above(self, account): ...

    assert above.delay("acme").id == app.send_task("above", (), {"account": "acme"}).id


def test_racing_producers_leave_one_job_for_each_key(declare, redis):
    sync = declare(unique())
    # Eight threads call with each new key at about the same moment.
    with ThreadPoolExecutor(8) as executor:
        ids = list(executor.map(lambda number: sync.delay(number // 8).id, range(800)))
    queued = [json.loads(raw)["headers"]["id"] for raw in redis.client.lrange("jobs", 0, -1)]
    assert (len(queued), set(queued)) == (100, set(ids))
    assert ids == [task_id for task_id in ids[::8] for _ in range(8)]


def test_a_publish_is_one_command_and_a_duplicate_sends_no_event(app, declare, redis):
    app.conf.task_send_sent_event = True
    sync = declare(unique())
    sync.delay("connects")
    with redis.client.monitor() as monitor:
        sync.delay("acme")
        sync.delay("acme")
        redis.client.echo("end")
        commands = iter(monitor.next_command, None)
        sent = []
        while not sent or sent[-1] != "ECHO":
            if (command := next(commands))["client_type"] != "lua":
                sent.append(command["command"].split()[0])
    assert [name for name in sent if name in ("EVALSHA", "PUBLISH", "LPUSH", "GET", "EXISTS")] == [
        "EVALSHA",
        "PUBLISH",
        "EVALSHA",
    ]


def test_a_unique_job_has_the_priority_and_key_names_of_any_other(app, declare, redis):
    app.conf.strategies_priority_levels = 10
    app.conf.broker_transport_options = {"global_keyprefix": "app:", "sep": ":"}
    sync = declare(unique())
    sync.apply_async([1], priority=4)
    asyncio.run(publish(sync.s(2).set(priority=4), app.tasks["work"].s("a").set(priority=4)))
    assert redis.client.llen("app:jobs:4") == 3
    assert all(key.startswith("app:") for key in redis.client.keys("*"))


def test_each_queue_of_a_topic_exchange_gets_one_copy(app, declare, redis):
    exchange = Exchange("topics", "topic")
    with app.connection() as connection:
        for name in "ab":
            Queue(name, exchange, "#")(connection.default_channel).declare()
    sync = declare(unique())
    for _ in range(2):
        sync.apply_async([1], exchange="topics", routing_key="x", declare=[exchange])
    assert [redis.client.llen(name) for name in "ab"] == [1, 1]


def test_a_batch_keeps_its_order_and_returns_the_existing_jobs(app, declare, redis):
    sync, work = declare(unique()), app.tasks["work"]
    earlier = sync.delay("old")
    results = asyncio.run(
        publish(work.s("a"), sync.s("new"), sync.s("old"), work.s("b"), sync.s("new"))
    )
    queued = [
        json.loads(raw)["headers"]["id"] for raw in reversed(redis.client.lrange("jobs", 0, -1))
    ]
    assert [result.id for result in results] == [
        queued[1],
        queued[2],
        earlier.id,
        queued[3],
        queued[2],
    ]


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_no_step_of_a_canvas_is_dropped_or_delayed(app, declare, redis, decorator):
    sync = declare(decorator)
    sync.delay(1)
    before, step = redis.client.llen("jobs"), lambda: sync.si(1)
    chain(step(), step()).delay()
    group(step(), step()).delay()
    chord([step(), step()], step()).delay()
    step().apply_async(link_error=step())
    assert redis.client.llen("jobs") - before == 6


def end_by_revoke(jobs, web1, redis, job_id):
    jobs.store.revoke([job_id])


def end_by_rollback(jobs, web1, redis, job_id):
    jobs.store.unregister("web1")
    Client(jobs.app).rollback("jobs")


def end_by_lost_worker(jobs, web1, redis, job_id):
    jobs.run_now(JobSelector())
    jobs.store.ack_early(web1.fetch().tag)
    jobs.store.unregister("web1")


def end_by_failed_job(jobs, web1, redis, job_id):
    jobs.run_now(JobSelector())
    jobs.store.fail_job(web1.fetch().tag, "a reason", FailureCause.INVALID)


def end_by_purge(jobs, web1, redis, job_id):
    jobs.store.unregister("web1")
    jobs.app.control.purge()


def end_by_purge_when_due(jobs, web1, redis, job_id):
    jobs.run_now(JobSelector())
    jobs.app.control.purge()


def end_by_move_and_purge(jobs, web1, redis, job_id):
    jobs.move(JobSelector(), "other", create=True)
    Client(jobs.app).store.purge("other")


ENDINGS = {
    "delete": lambda jobs, *_: jobs.delete(JobSelector()),
    "purge": end_by_purge,
    "purge when due": end_by_purge_when_due,
    "move and purge": end_by_move_and_purge,
    "revoke": end_by_revoke,
    "rollback": end_by_rollback,
    "lost worker": end_by_lost_worker,
    "failed job": end_by_failed_job,
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(
    "decorator", [unique(until="end"), debounce(60)], ids=["unique", "debounce"]
)
def test_a_key_ends_with_its_job(declare, jobs, web1, redis, decorator, ending):
    sync = declare(decorator)
    first = sync.delay(1).id
    ENDINGS[ending](jobs, web1, redis, first)
    assert ending == "revoke" or get_unique_keys(redis) == []
    second = sync.delay(1).id
    assert first != second == sync.delay(1).id


def test_an_expired_job_neither_holds_its_key_nor_frees_that_of_a_newer_one(declare, web1):
    sync = declare(unique(until="end"))
    old, new = sync.apply_async([1], expires=-1).id, sync.delay(1).id
    web1.store.ack(web1.fetch().tag, started=False)
    assert old != new == sync.delay(1).id


def test_a_running_job_keeps_its_key_through_a_purge_and_a_requeue(app, declare, web1):
    sync = declare(unique(until="end"))
    first, reservation = sync.delay(1).id, web1.fetch()
    app.control.purge()
    assert sync.delay(1).id == first
    web1.store.requeue(reservation.tag, RequeueReason.CRASHED)
    assert sync.delay(1).id == first


def test_a_stored_result_ends_a_job_that_is_not_acked_yet(app, declare, web1):
    sync = declare(unique(until="end"), ignore_result=False)
    first, reservation = sync.delay(1).id, web1.fetch()
    await_result(web1.store, reservation.tag)
    assert sync.delay(1).id == first
    app.backend.mark_as_done(first, None)
    second = sync.delay(1).id
    web1.store.ack(reservation.tag)
    assert first != second == sync.delay(1).id


def test_a_task_that_is_not_in_the_producers_registry_gets_its_running_job(app, declare, web1):
    sync = declare(unique(until="end"), ignore_result=False)
    del app.tasks["sync"]
    first, reservation = sync.delay(1).id, web1.fetch()
    await_result(web1.store, reservation.tag)
    assert sync.delay(1).id == first


def test_the_result_of_an_earlier_attempt_does_not_end_a_redelivered_job(app, declare, web1):
    sync = declare(unique(until="end"), ignore_result=False)
    first, reservation = sync.delay(1).id, web1.fetch()
    await_result(web1.store, reservation.tag)
    app.backend.mark_as_done(first, None)
    web1.store.requeue(reservation.tag, RequeueReason.CRASHED)
    assert web1.fetch()
    assert sync.delay(1).id == first


@pytest.mark.parametrize("has_backlog", [False, True])
def test_a_consumer_without_the_package_does_not_block_a_key(app, declare, redis, has_backlog):
    sync = declare(unique())
    first = sync.delay(1).id
    if has_backlog:
        app.send_task("work", sent_at=time.time() + 120)
    redis.client.rpop("jobs")
    assert sync.delay(1).id != first


def test_a_full_redis_refuses_a_unique_job(app, declare, start_redis):
    app.conf.update(broker_url=start_redis().url, task_publish_retry=False)
    sync = declare(unique())
    sync.delay(1)
    with app.connection() as connection:
        connection.default_channel.client.config_set("maxmemory", 1)
    with pytest.raises(Exception, match="maxmemory"):
        sync.delay(2)


def test_debounced_calls_share_a_job_that_shows_the_last_arguments(
    app, declare, jobs, command, store
):
    sync = declare(debounce(timedelta(minutes=10), key=lambda account, *_: account))
    first, *others = (sync.delay("acme", region).id for region in ("eu", "us", "asia"))
    [job] = jobs.list_jobs().jobs
    assert (job.id, job.state, job.arguments) == (first, "scheduled", "('acme', 'asia') {}")
    assert set(others) == {first}
    assert "in 10 min. It is debounced, and has the arguments of the last of 3 calls" in command(
        f"explain {first}"
    )
    assert collect_snapshot(app, store).get_queue("jobs").unique_keys == 1
    samples = {
        sample.name: sample.value
        for family in MetricsCollector(app, 5).collect()
        for sample in family.samples
    }
    assert (
        samples["celery_strategies_merged_calls_total"],
        samples["celery_strategies_unique_keys"],
    ) == (2, 1)


def test_a_rollback_hands_over_the_last_arguments(declare, jobs, redis):
    sync = declare(debounce(60, key=lambda *_: 1))
    first, _ = sync.delay("old").id, sync.delay("new")
    Client(jobs.app).rollback("jobs")
    headers = json.loads(redis.client.lindex("jobs", 0))["headers"]
    assert (headers["id"], headers["root_id"], headers["argsrepr"]) == (first, first, "('new',)")


@pytest.mark.parametrize(
    ("define", "message"),
    [
        (lambda: unique(until="ever"), "unique: until = 'ever': must be 'start' or 'end'"),
        (lambda: unique(key="account"), "unique: key = 'account': must be a callable"),
        (lambda: debounce(0), "debounce: wait = 0: must be a number of seconds above 0"),
        (lambda: debounce("5s"), "debounce: wait = '5s': must be a number"),
        (lambda: debounce(5, max_wait=2), "debounce: max_wait = 2: must not be less than wait"),
        (lambda: unique()(debounce(1)(lambda: None)), "can have only one @unique or @debounce"),
    ],
)
def test_a_wrong_value_fails_at_definition(define, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        define()


def test_a_result_that_only_one_caller_could_receive_is_refused(app, declare, redis):
    backend = RPCBackend(app)
    with pytest.raises(UniqueKeyError, match="only to the first caller"):
        declare(unique(), backend=backend, ignore_result=False).delay(1)
    sync = declare(unique(), "ignored", backend=backend, ignore_result=True)
    assert sync.delay(1).id == sync.delay(1).id


def test_a_call_that_cannot_be_compared_or_replaced_is_refused(declare, redis):
    with pytest.raises(UniqueKeyError, match="cannot compute the key of task sync"):
        declare(unique(), serializer="pickle").delay(object())
    with pytest.raises(UniqueKeyError, match="countdown = 5: not possible"):
        declare(debounce(1), "other").apply_async([1], countdown=5)
    assert redis.client.llen("jobs") == 0


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_every_eager_call_runs_at_once(app, declare, decorator):
    app.conf.task_always_eager = True
    sync = declare(decorator)
    results = [sync.delay(1), sync.delay(1)]
    assert [result.state for result in results] == ["SUCCESS"] * 2
    assert results[0].id != results[1].id


def test_a_call_that_came_after_its_job_was_left_to_stock_workers_is_a_new_job(
    app, declare, jobs, redis
):
    sync = declare(debounce(60, key=lambda *_: 1))
    sync.delay("old")
    jobs.run_now(JobSelector())
    sync.delay("new")
    Client(app).rollback("jobs")
    queued = [json.loads(raw)["headers"]["argsrepr"] for raw in redis.client.lrange("jobs", 0, -1)]
    assert (queued, get_unique_keys(redis)) == (["('new',)", "('old',)"], [])


def test_a_step_or_a_retry_without_a_key_is_published(declare, redis):
    sync = declare(unique(), serializer="pickle")
    group(sync.s({1})).delay()
    sync.apply_async([{1}], retries=1)
    assert redis.client.llen("jobs") == 2


def test_arguments_are_compared_as_a_worker_would_receive_them(declare):
    sync = declare(unique())
    assert sync.delay({1: "a", "b": 2}).id == sync.delay({"b": 2, "1": "a"}).id


@pytest.mark.parametrize("expires", [3600, None])
def test_a_call_is_not_dropped_for_a_job_that_expires_much_sooner(declare, expires):
    sync = declare(unique())
    first, same = (sync.apply_async([1], expires=60).id for _ in range(2))
    second = sync.apply_async([1], expires=expires).id
    assert first == same != second == sync.apply_async([1], expires=60).id


def test_a_job_of_protocol_1_with_an_expiry_takes_no_key(app, declare):
    app.conf.task_protocol = 1
    sync = declare(unique())
    assert sync.apply_async([1], expires=60).id != sync.delay(1).id == sync.delay(1).id


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_no_caller_waits_for_a_result_that_another_has_turned_off(declare, redis, decorator):
    declare(decorator, ignore_result=False).apply_async([1], ignore_result=True)
    [entry] = redis.client.lrange("jobs", 0, -1) or read_messages(redis.client).values()
    assert '"ignore_result": false' in entry
    silent = declare(decorator, "silent", ignore_result=True)
    assert silent.delay(1).id != silent.apply_async([1], ignore_result=False).id


def test_a_job_that_stays_in_kombus_list_holds_its_key_for_an_hour(declare, redis):
    sync = declare(unique())
    sync.app.send_task("work")
    first = sync.delay(1).id
    [key] = redis.client.keys("strategies:unique:*")
    for minutes, is_dropped in [(59, True), (2, False)]:
        redis.client.hincrby(key, "listed_at", -60_000 * minutes)
        assert (sync.delay(1).id == first) == is_dropped


@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_no_call_to_a_broadcast_queue_is_dropped(declare, redis, decorator):
    sync, queue = declare(decorator), Queue("all", Exchange("all", "fanout"))
    first, second = (sync.apply_async([1], queue=queue).id for _ in range(2))
    assert (first != second, get_unique_keys(redis)) == (True, [])


def test_a_debounced_job_keeps_all_its_keys_under_the_key_prefix(app, declare, redis):
    app.conf.broker_transport_options = {"global_keyprefix": "app:"}
    sync = declare(debounce(60))
    assert sync.delay(1).id == sync.delay(1).id
    assert redis.client.zcard("app:strategies:{jobs}:scheduled") == 1
    assert all(key.startswith("app:") for key in redis.client.keys("*"))


def test_send_task_finds_a_task_of_an_app_that_is_not_finalized(redis):
    def sync(): ...

    with Celery(broker=redis.url, set_as_current=False) as app:
        app.task(name="sync", shared=False, ignore_result=True)(unique()(sync))
        assert app.send_task("sync").id == app.send_task("sync").id


def test_a_debounced_step_that_a_stock_worker_takes_leaves_no_key(app, declare, redis):
    declare(debounce(1)).apply_async(["acme"], link_error=app.tasks["work"].si("failed"))
    claim = UniqueClaim.from_envelope(json.loads(redis.client.rpop("jobs")))
    with app.connection_for_write() as connection:
        release_unique(connection.default_channel, claim)
    assert not redis.client.keys("*generations*")


@pytest.mark.skipif(not hasattr(Producer, "batch"), reason="needs Kombu 5.7")
@pytest.mark.parametrize("decorator", [unique(), debounce(60)], ids=["unique", "debounce"])
def test_a_call_bypasses_kombus_batch(app, declare, redis, decorator):
    def count_jobs():
        return redis.client.llen("jobs") + redis.client.hlen("strategies:records")

    task = declare(decorator)
    with app.producer_or_acquire() as producer, producer.batch():
        app.send_task("work", ["a"], producer=producer)
        assert count_jobs() == 0
        first, second = (task.apply_async([1], producer=producer) for _ in range(2))
        assert (count_jobs(), first.id) == (1, second.id)
    assert count_jobs() == 2
