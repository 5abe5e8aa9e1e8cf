"""Code outside a job cannot publish beyond ``strategies_max_backlog``."""

from __future__ import annotations

import asyncio
import gc
import pickle
import tracemalloc

import kombu
import pytest
from celery import beat, chain, chord, group, signals
from celery.canvas import Signature
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from celery_strategies import (
    BacklogFullError,
    Client,
    JobSelector,
    debounce,
    limit,
    publish,
    tenant,
    unique,
)
from celery_strategies.broker.constants import LAYOUT_VERSION
from celery_strategies.contrib.topics import EventBus
from celery_strategies.publishing.backlog_limit import runs
from tests.support.waiting import wait_until


@pytest.fixture
def row(app):
    return app.tasks["row"]


def define(app, decorator):
    """Define another task of the queue ``rows``."""

    def other(account):
        pass

    return app.task(decorator(other), name="row 2", ignore_result=False, shared=False)


def count_scripts(redis):
    stats = redis.client.info("commandstats")
    return sum(stats.get(f"cmdstat_{name}", {}).get("calls", 0) for name in ("eval", "evalsha"))


def test_a_tenant_is_refused_at_its_limit_and_others_are_not(row, fill, count):
    assert fill("acme") == 3
    with pytest.raises(BacklogFullError) as caught:
        row.delay("acme")
    error = caught.value
    assert (error.tenant, error.queue, error.count, error.limit) == ("acme", "rows", 3, 3)
    assert str(error) == (
        "tenant 'acme' has 3 jobs waiting in queue 'rows', and strategies_max_backlog is 3"
    )
    assert (fill("bolt"), fill("acme", queue="jobs"), count("rows")) == (3, 3, 6)


def test_a_tenant_can_publish_again_as_soon_as_a_job_has_started(fill, make_worker):
    fill("acme")
    make_worker("rows").step()
    assert fill("acme") == 1


def test_a_dict_limits_only_its_own_queues(app, fill):
    app.conf.strategies_max_backlog = {"rows": 2, "mail": 5}
    assert [fill("acme", queue=name, most=9) for name in ("rows", "mail", "jobs")] == [2, 5, 9]


def test_a_job_without_a_tenant_passes(fill):
    assert fill(None, most=9) == 9


def test_an_eager_job_passes(app, row, fill, log):
    fill("acme")
    app.conf.task_always_eager = True
    row.delay("acme", "alone")
    group(row.s("acme", "member") for _ in range(4)).delay()
    assert log.read() == ["alone", *["member"] * 4]


def test_jobs_count_in_every_state_and_priority(app, row, fill, make_worker, command):
    app.conf.update(strategies_max_backlog=6, strategies_priority_levels=3)
    limited = define(app, limit(rate="1/h"))
    worker = make_worker("rows")
    limited.delay("acme")  # Runs.
    limited.delay("acme")  # Is throttled.
    row.apply_async(["acme"], countdown=3600)
    worker.drain()
    command("pause --tenant acme")
    row.apply_async(["acme"], priority=0)
    worker.drain()
    row.apply_async(["acme"], priority=2)  # Is not classified yet.
    assert fill("acme") == 2


@pytest.mark.parametrize("name", [17, "*", "a\nb", "x" * 600, "Ünïcode \ud83d"])
def test_a_name_that_redis_stores_in_another_form_is_limited(fill, make_worker, name):
    worker = make_worker("rows")
    assert fill(name, most=2) == 2
    worker.run_sidecar()
    assert fill(name) == 1


@pytest.mark.parametrize(
    "conf",
    [
        {"broker_transport_options": {"global_keyprefix": "shop:"}},
        {"broker_transport_options": {"sep": ":", "priority_steps": [0, 5]}},
        {"task_protocol": 1},
        {"strategies_fair_key_header": "shop"},
    ],
    ids=["prefix", "separator", "protocol 1", "header"],
)
def test_the_limit_holds_with_other_settings(app, fill, make_worker, conf):
    app.conf.update(conf)
    assert fill("acme", priority=5) == 3
    make_worker("rows").run_sidecar()
    assert (fill("acme"), fill("bolt")) == (0, 3)


def test_send_task_is_refused_for_a_task_that_the_producer_does_not_know(app, fill):
    fill("acme")
    with pytest.raises(BacklogFullError):
        app.send_task("elsewhere", queue="rows", headers={"fair_key": "acme"})
    with tenant("acme"), pytest.raises(BacklogFullError):
        app.send_task("elsewhere", queue="rows")


def test_a_job_that_is_routed_by_its_exchange_counts_for_the_bound_queue(app, fill, count):
    app.conf.task_queues = [Queue("jobs"), Queue("videos", Exchange("media"), "media.video")]
    route = {"exchange": "media", "routing_key": "media.video", "queue": "videos"}
    assert (fill("acme", **route), count("videos")) == (3, 3)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_the_error_survives_a_result_backend(app, serializer):
    app.conf.update(result_serializer=serializer, accept_content=[serializer])
    error = BacklogFullError("acme", "rows", 70, 100, 50)
    app.backend.mark_as_failure("id", error)
    for copy in (app.AsyncResult("id").result, pickle.loads(pickle.dumps(error))):
        assert (type(copy), vars(copy), str(copy)) == (BacklogFullError, vars(error), str(error))


# What a refused call leaves behind


def step(app, account="acme", queue="rows"):
    return app.tasks["step"].si(account, "step").set(queue=queue)


CALLS = {
    "delay": lambda app: step(app).delay(),
    "unique": lambda app: define(app, unique()).delay("acme"),
    "debounced": lambda app: define(app, debounce(wait=5)).delay("acme"),
    "chain": lambda app: chain(step(app), step(app)).delay(),
    "chain to a group": lambda app: chain(step(app), group(step(app), step(app))).delay(),
    "group": lambda app: group(step(app, "bolt"), step(app, queue="jobs"), step(app)).delay(),
    "chord": lambda app: chord([step(app, "bolt"), step(app)], step(app)).delay(),
    "publish": lambda app: asyncio.run(publish(group(step(app, "bolt")), step(app))),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_a_refused_call_leaves_nothing_behind(app, redis, fill, count, call):
    fill("acme")
    keys = set(redis.client.keys())
    announced = []

    def note(sender, **_):
        announced.append(sender)

    signals.before_task_publish.connect(note)
    with pytest.raises(BacklogFullError) as caught:
        call(app)
    signals.before_task_publish.disconnect(note)
    assert (set(redis.client.keys()), count("rows"), announced) == (keys, 3, [])
    # Although the traceback, which an error tracker may keep, still refers to the call's variables.
    wait_until(lambda: not redis.client.pubsub_channels(), "no result has a subscription")
    assert caught.value.tenant == "acme"


@pytest.mark.parametrize("call", ["delay", "group"])
def test_a_refused_call_keeps_its_connection(app, redis, fill, call):
    def refuse():
        with pytest.raises(BacklogFullError):
            CALLS[call](app)
        return redis.client.info("stats")["total_connections_received"]

    fill("acme")
    assert refuse() == refuse()


def test_jobs_with_one_task_id_all_count_and_a_refused_one_leaves_their_result(app, make_worker):
    call = step(app).set(task_id="nightly")
    results = [call.delay() for _ in range(3)]
    make_worker("rows").run_sidecar()
    with pytest.raises(BacklogFullError):
        call.delay()
    make_worker("rows").drain()
    assert [result.get(timeout=10) for result in results] == [None] * 3


def test_an_event_reaches_all_handlers_or_none(app, fill, count):
    bus = EventBus(app)

    def handle(topic, payload):
        pass

    for name, queue in [("a", "jobs"), ("b", "rows"), ("c", "rows")]:
        bus.on("order", queue=queue, name=name)(handle)
    with tenant("acme"):
        assert len(bus.publish("order")) == 3
        with pytest.raises(BacklogFullError):
            bus.publish("order")
    assert (count("jobs"), count("rows")) == (1, 2)


# Groups, chords and batches

WHOLES = {
    "list": lambda row, size: group([row.s("acme")] * size).delay(),
    "generator": lambda row, size: group(row.s("acme") for _ in range(size))(),
    "nested": lambda row, size: group(row.s("acme"), group([row.s("acme")] * (size - 1))).delay(),
    "of chains": lambda row, size: group([row.s("acme") | row.si("acme")] * size).delay(),
    "of a chord": lambda row, size: group([chord([row.s("acme")] * size, row.si("acme"))]).delay(),
    "in a chain": lambda row, size: chain(group([row.s("acme")] * size), row.si("acme")).delay(),
    "in a lazy chain": lambda row, size: chain(
        iter([dict(group([row.s("acme")] * size)), row.si("acme")]), app=row.app
    ).delay(),
    "chord": lambda row, size: chord(row.s("acme") for _ in range(size))(row.si("acme")),
    "partial args": lambda row, size: group([row.s()] * size).delay("acme"),
    "partial kwargs": lambda row, size: group([row.s()] * size).delay(account="acme"),
    "header": lambda row, size: group([row.s(None)] * size).apply_async(
        headers={"fair_key": "acme"}
    ),
    "chunks": lambda row, size: row.chunks([("acme",)] * 2 * size, 2).apply_async(queue="rows"),
    "publish": lambda row, size: asyncio.run(publish(*[row.s("acme")] * size)),
}


@pytest.mark.parametrize("call", WHOLES.values(), ids=WHOLES)
def test_a_whole_is_refused_or_passes_by_its_size(row, count, call):
    row.delay("acme")
    with pytest.raises(BacklogFullError) as caught:
        call(row, 3)
    assert (caught.value.count, caught.value.size, count("rows")) == (1, 3, 1)
    call(row, 2)
    assert count("rows", "acme") == 3


@pytest.mark.parametrize("call", [Signature.delay, lambda chunks: asyncio.run(publish(chunks))])
def test_chunks_count_in_the_queue_to_which_celery_sends_them(row, fill, count, call):
    """Celery ignores the route of the task."""
    fill("acme")
    call(row.chunks([("acme",)] * 4, 2))
    with pytest.raises(BacklogFullError):
        call(row.chunks([("acme",)] * 4, 2))
    assert count("jobs", "acme") == 2


def test_each_tenant_of_a_group_is_counted_alone(row, count):
    group(row.s(f"shop {number // 3}") for number in range(30)).delay()
    assert count("rows") == 30


def test_a_group_is_counted_in_the_queue_of_its_route(app, fill, count):
    app.conf.task_routes = {"*": {"queue": "rows"}}
    fill("acme")
    with pytest.raises(BacklogFullError):
        group([app.signature("step", ["acme", "a"])]).delay()
    group([app.signature("step", ["acme", "a"])]).apply_async(queue="jobs")
    assert (count("rows"), count("jobs")) == (3, 1)


def test_a_group_whose_tenant_a_task_class_adds_is_refused_only_at_its_first_member(app, count):
    class TenantTask(app.Task):
        def apply_async(self, *args, **options):
            return super().apply_async(*args, **options, headers={"fair_key": "acme"})

    @app.task(name="row 2", base=TenantTask, shared=False)
    def hidden():
        pass

    group([hidden.s()] * 5).delay()
    with pytest.raises(BacklogFullError):
        group([hidden.s()] * 5).delay()
    assert count("rows", "acme") == 5


def test_a_group_that_was_accepted_is_not_cut_by_another_producer(app, row, redis, count):
    def flood(**_):
        redis.client.lpush("rows", *['{"headers": {"fair_key": "acme"}}'] * 5)

    signals.after_task_publish.connect(flood)
    group([row.s("acme")] * 3).delay()
    signals.after_task_publish.disconnect(flood)
    assert count("rows", "acme") == 18


@pytest.mark.skipif(kombu.VERSION < (5, 7), reason="Producer.batch() came with Kombu 5.7")
@pytest.mark.parametrize("most", [3, 250])
def test_a_batch_of_kombu_keeps_the_calls_that_were_accepted(app, row, count, most):
    app.conf.strategies_max_backlog = most
    accepted = []
    with pytest.raises(BacklogFullError), app.producer_or_acquire() as producer, producer.batch():
        accepted.extend(row.apply_async(["acme"], producer=producer) for _ in range(500))
    assert len(accepted) == count("rows") == most


# Other producers


def test_beat_logs_the_error_and_skips_the_run(app, fill, count, caplog):
    fill("acme")
    scheduler = beat.Scheduler(app, lazy=True)
    for account in ("acme", "bolt"):
        scheduler.apply_entry(
            beat.ScheduleEntry("nightly", "row", schedule=60, args=[account], app=app)
        )
    assert "Couldn't apply scheduled task nightly: tenant 'acme' has 3 jobs" in caplog.text
    assert (count("rows", "acme"), count("rows", "bolt")) == (3, 1)


def test_an_operator_can_retry_and_move_jobs_beyond_the_limit(app, fill, make_worker, count):
    failed = app.tasks["step"].apply_async(["acme", "a", "fail"], queue="rows")
    make_worker("rows").drain()
    fill("acme")
    fill("acme", queue="jobs")
    with Client(app) as client:
        client.retry(failed.id)
        client.move(JobSelector(queue="jobs"), "rows")
    assert count("rows", "acme") == 7


# Counting


def test_a_process_counts_once_for_each_percent_of_the_limit(app, redis, fill):
    app.conf.strategies_max_backlog = 1000
    fill("bolt", most=1)  # Loads the scripts.
    redis.client.config_resetstat()
    fill("acme", most=100)
    assert count_scripts(redis) == 10


def test_a_process_notices_the_jobs_of_others_within_a_percent_of_the_limit(app, redis, fill):
    app.conf.strategies_max_backlog = 500
    fill("acme", most=1)
    redis.client.lpush("rows", *['{"headers": {"fair_key": "acme"}}'] * 499)
    assert fill("acme") == 4


def test_the_limit_holds_behind_a_long_list_while_the_only_worker_stops(
    app, redis, fill, make_worker
):
    app.conf.strategies_max_backlog = 100
    worker = make_worker("rows")
    worker.context.table.worker.stopping = True
    worker.run_sidecar()
    assert 100 <= fill("acme", "x" * 50_000) <= 102
    redis.client.lpush("rows", *['{"headers": {"fair_key": "bolt"}}'] * 2000)
    assert (fill("acme"), fill("cord")) == (0, 100)


@pytest.mark.parametrize("fleet", ["none", "stopped", "newer"])
def test_a_producer_classifies_only_for_workers_of_its_own_layout(
    app, redis, fill, make_worker, fleet
):
    if fleet == "stopped":
        make_worker("rows").stop()
    elif fleet == "newer":
        make_worker("rows")
        redis.client.set("strategies:layout", LAYOUT_VERSION + 1)
    assert fill("acme") == redis.client.llen("rows") == 3


def test_nobody_is_refused_for_messages_that_were_not_read(redis, fill):
    redis.client.lpush("rows", *['{"headers": {"fair_key": "bolt"}}'] * 2000)
    assert (fill("acme"), fill("bolt")) == (3, 0)


def test_a_failed_count_is_logged_and_the_job_is_published(app, start_redis, fill, caplog):
    server = start_redis()
    app.conf.broker_url = server.url
    server.client.execute_command("ACL", "SETUSER", "default", "-@scripting")
    assert fill("acme", most=5) == server.client.llen("rows") == 5
    assert caplog.text.count("Publishing to rows without strategies_max_backlog") == 1


def test_a_count_leaves_an_outage_to_the_retry_policy_of_the_publish(app, row, monkeypatch):
    app.conf.broker_url = "redis://127.0.0.1:1/0"
    events = []

    def note_publish(**_):
        events.append("publish")

    monkeypatch.setattr("kombu.utils.functional.sleep", lambda _: events.append("wait"))
    app.conf.broker_connection_timeout = 0.1
    signals.before_task_publish.connect(note_publish)
    with pytest.raises(OperationalError):
        row.delay("acme")
    signals.before_task_publish.disconnect(note_publish)
    assert events[:2] == ["publish", "wait"]


def test_a_full_redis_raises_its_own_error_for_a_tenant_with_room(app, start_redis, fill, row):
    server = start_redis()
    app.conf.broker_url = server.url
    fill("acme")
    server.client.config_set("maxmemory", 1)
    assert fill("acme") == 0
    with pytest.raises(OperationalError, match="maxmemory"):
        row.delay("bolt")


def test_the_limit_does_not_apply_to_a_broker_in_memory(app, fill, caplog):
    app.conf.broker_url = "memory://"
    assert fill("acme", most=5) == 5
    assert "strategies_max_backlog" not in caplog.text


def test_the_memory_of_a_producer_does_not_grow_with_its_tenants(app, row, redis, monkeypatch):
    monkeypatch.setattr(runs, "MAX_REMEMBERED", 20)
    app.conf.strategies_max_backlog = 5000

    def publish_for(numbers):
        for number in numbers:
            row.delay(f"{number:0500}")
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    publish_for(range(20))
    tracemalloc.start()
    try:
        growth = -publish_for(range(20, 60)) + publish_for(range(60, 460))
    finally:
        tracemalloc.stop()
    assert growth < 400 * 500 / 4
