"""A call is dropped only for a job that serves its caller as well."""

from __future__ import annotations

import json
import time
from datetime import UTC, datetime, timedelta, timezone

import pytest
from celery import signals
from kombu import Exchange, Queue

from celery_strategies import Backoff, debounce, unique
from celery_strategies.admin import Client, JobSelector
from celery_strategies.broker.models import QueueSpec, RequeueReason, WorkerInfo
from celery_strategies.contrib.deduplication import scopes
from celery_strategies.publishing.batch import publish_batch
from tests.contrib.deduplication import test_publishing as fixtures
from tests.support.waiting import sleep, wait_until

declare, store, fake_worker, web1 = (
    fixtures.declare,
    fixtures.store,
    fixtures.fake_worker,
    fixtures.web1,
)

each_decorator = pytest.mark.parametrize(
    "decorator", [unique(), unique(until="end"), debounce(60)], ids=["start", "end", "debounce"]
)
ACME, BOLT = ({"headers": {"account": name}} for name in ("acme", "bolt"))
DIFFERENT = [
    {},
    {"queue": "eu"},
    {"queue": "us"},
    ACME,
    BOLT,
    {"queue": "eu", **ACME},
    {"headers": {"headers": {"account": "acme"}}},
    {"headers": {"pull_request_id": 1}},
    {"headers": {"pull_request_id": 2}},
    {"headers": {"lang": "de"}},
    {"headers": {"origin": "shop"}},
    {"headers": {"partition_key": "acme"}},
    {"headers": {"sent_at": 1}},
    {"partition_key": "acme"},
    {"user_id": 1},
    {"user_id": 2},
    {"stamped_headers": ["batch"], "batch": 1},
    {"time_limit": 3600},
]


def call(task, **options):
    return task.apply_async([1], **options).id


@each_decorator
def test_each_queue_header_and_option_has_a_job_of_its_own(declare, decorator):
    sync = declare(decorator)
    first, second = ([call(sync, **options) for options in DIFFERENT] for _ in range(2))
    assert (len(set(first)), second) == (len(DIFFERENT), first)


def test_a_key_function_replaces_them_all(declare):
    sync = declare(unique(key=lambda account: account))
    assert len({call(sync, **options) for options in DIFFERENT}) == 1


def test_each_routing_key_has_a_job_of_its_own(app, declare):
    app.conf.task_queues = [Queue("jobs", Exchange("topics", "topic"), "#")]
    sync = declare(unique())
    acme, bolt, same = (call(sync, routing_key=key) for key in ("acme", "bolt", "acme"))
    assert acme == same != bolt


@pytest.mark.parametrize(
    "routes", [None, {"sync": "eu"}, [lambda *_, **__: "eu"]], ids=["default", "dict", "function"]
)
def test_it_does_not_matter_how_a_call_has_come_to_its_queue(app, declare, routes):
    app.conf.task_routes = routes
    sync = declare(unique(), time_limit=60)
    queue = "eu" if routes else "jobs"
    assert call(sync) == call(sync, queue=queue) == app.send_task("sync", [1]).id


@pytest.mark.parametrize("routes", [None, {"sync": "eu"}, {"s*": {"queue": "eu"}}])
def test_a_plain_call_has_the_key_that_every_release_gives_it(app, declare, redis, routes):
    app.conf.task_routes = routes
    call(declare(unique()))
    assert redis.client.keys("*:unique:*") == ["strategies:unique:4cb944691672e2ac9249fb87b3c4b08d"]


@each_decorator
def test_a_job_of_the_tasks_former_queue_does_not_serve_a_call(declare, decorator):
    sync = declare(decorator)
    first = call(sync)
    sync.queue, sync._exec_options = "other", None
    assert first != call(sync) == call(sync)


@each_decorator
def test_where_a_call_comes_from_does_not_count(app, declare, decorator):
    app.conf.strategies_fair_share = True
    sync = declare(decorator)
    names = [
        *("sentry-trace", "sentry-task-enqueued-time", "baggage", "traceparent", "X-B3-TraceId"),
        *("X-Request-ID", "x_request_id", "requestId", "CORRELATION_ID", "trace_id"),
        *("celery_beat_task", "periodic_task_name", "fair_sent", "x-strategies-scope"),
        *("__django_structlog__", "Correlation-ID", "CELERY_PARENT_ID", "elasticapm"),
    ]
    ids = {call(sync, headers={name: name, "headers": {name: name}}) for name in names}
    assert ids == {call(sync)}


@pytest.fixture
def on_publish(monkeypatch):
    """Connect a receiver of ``before_task_publish`` for this test."""
    monkeypatch.setattr(scopes, "_first_values", {})
    receivers = []
    yield lambda receiver: receivers.append(signals.before_task_publish.connect(receiver))
    for receiver in receivers:
        signals.before_task_publish.disconnect(receiver)


#: Where a receiver can leave an account, and how the warning names that.
PLACES = {
    "header account": lambda name, headers, **_: headers.update(account=name),
    "header lang": lambda name, headers, **_: headers.update(lang=name),
    "header group": lambda name, headers, **_: headers.update(group=name),
    "header headers": lambda name, headers, **_: headers.update(headers={"account": name}),
    "keyword account_name": lambda name, body, **_: (
        body["kwargs"] if isinstance(body, dict) else body[1]
    ).update(account_name=name),
    "option account": lambda name, properties, **_: properties.update(account=name),
}


@each_decorator
@pytest.mark.parametrize("place", PLACES)
def test_what_a_signal_adds_counts_and_is_named_once(declare, on_publish, caplog, decorator, place):
    accounts = iter(["acme", "acme", "bolt", "bolt", "acme"])
    on_publish(lambda **message: PLACES[place](next(accounts), **message))
    sync = declare(decorator)
    acme = call(sync)
    assert (call(sync), caplog.messages) == (acme, [])
    bolt = call(sync)
    assert (call(sync), call(sync)) == (bolt, acme) != (acme, acme)
    [warning] = caplog.messages
    assert f"only if they have the same {place}, which a signal adds" in warning


@pytest.mark.parametrize("place", ["header account", "keyword account_name"])
def test_what_a_signal_adds_counts_in_protocol_1_and_in_a_batch(app, declare, on_publish, place):
    app.conf.task_protocol = 1
    accounts = iter(["acme", "bolt", "acme"])
    on_publish(lambda **message: PLACES[place](next(accounts), **message))
    sync = declare(unique())
    acme, bolt, same = publish_batch([sync.s(1) for _ in range(3)])
    assert acme.id == same.id != bolt.id


def test_a_keyword_of_a_signal_that_json_cannot_hold_fails_no_call(declare, on_publish, caplog):
    on_publish(lambda body, **_: body[1].update(roles=frozenset("ab")))
    sync = declare(unique(), serializer="pickle")
    assert call(sync) != call(sync)
    assert "the same keyword roles, which a signal adds" in caplog.text


def test_a_property_with_the_time_of_publication_does_not_count(declare, on_publish):
    on_publish(lambda properties, **_: properties.update(published_at=time.time()))
    sync = declare(unique())
    assert call(sync) == call(sync)


def test_a_key_function_replaces_what_a_signal_adds(declare, on_publish, caplog):
    on_publish(lambda headers, **_: headers.update(visit=headers["id"]))
    sync = declare(unique(key=lambda account: account))
    assert (call(sync), caplog.messages) == (call(sync), [])


def test_each_header_that_celery_adds_is_known(app, declare):
    headers = app.amqp.as_task_v2("id", "sync").headers
    assert headers.keys() - scopes.CELERY_HEADERS == {"lang", "group"}


@pytest.mark.parametrize("key", [None, lambda account: account], ids=["arguments", "key"])
@pytest.mark.parametrize("protocol", [1, 2])
def test_each_eta_has_a_job_of_its_own(app, declare, key, protocol):
    app.conf.task_protocol = protocol
    remind, noon = declare(unique(key=key)), datetime.now(UTC) + timedelta(hours=1)
    etas = [None, noon, noon + timedelta(days=1)]
    first = [call(remind, eta=eta) for eta in etas]
    assert len(set(first)) == 3
    elsewhere = noon.astimezone(timezone(timedelta(hours=2)))
    assert [call(remind, eta=eta) for eta in (datetime.now(UTC), elsewhere, etas[2])] == first


def test_an_eta_makes_no_second_job_beside_one_that_is_unique_until_its_end(declare):
    sync = declare(unique(until="end"))
    assert call(sync) == call(sync, eta=datetime.now(UTC) + timedelta(hours=1))


@pytest.mark.parametrize(
    ("first", "second", "runs_until_start", "runs_until_end"),
    [
        ({"countdown": 3600}, {}, True, False),
        ({"countdown": 3600}, {"countdown": 60}, True, False),
        ({"countdown": 60}, {"countdown": 60}, False, False),
        ({}, {"countdown": 60}, False, False),
        ({"priority": 6}, {"priority": 3}, True, False),
        ({"priority": 9}, {}, True, False),
        ({"priority": 4}, {"priority": 3}, False, False),  # Kombu has one list for both.
        ({}, {"priority": 6}, False, False),
        ({"expires": 60}, {}, True, True),
        ({"expires": 60}, {"expires": 3600}, True, False),
        ({}, {"expires": 60}, False, False),
    ],
)
@pytest.mark.parametrize("place", ["listed", "recorded", "older release"])
def test_a_call_runs_if_the_job_would_be_late_or_might_expire(
    declare, redis, web1, first, second, runs_until_start, runs_until_end, place
):
    for until, runs in (("start", runs_until_start), ("end", runs_until_end)):
        sync = declare(unique(until=until), until)
        waiting = call(sync, **first)
        if place == "recorded":
            web1.store.requeue(web1.fetch().tag, RequeueReason.NOT_STARTED)
        elif place == "older release":
            for key in redis.client.keys("strategies:unique:*"):
                redis.client.hdel(key, "eta", "called_queue")
        later = call(sync, **second)
        assert (later != waiting, call(sync, **second)) == (runs, later)
        redis.client.delete(*redis.client.keys("jobs*"), "nothing")
        Client(sync.app).delete(JobSelector())


def test_a_job_that_is_fetched_only_to_be_scheduled_does_not_serve_a_call(declare, web1):
    sync = declare(unique())
    first = call(sync, countdown=3600)
    assert web1.fetch()
    assert call(sync) != first


def test_a_job_that_an_operator_has_made_due_serves_a_call(app, declare, make_worker):
    sync = declare(unique())
    first = call(sync, countdown=3600)
    make_worker().drain()
    Client(app).run_now(JobSelector())
    assert call(sync) == first


def test_a_debounced_call_merges_whatever_its_priority(declare):
    sync = declare(debounce(60))
    assert call(sync, priority=9) == call(sync, priority=0)


def test_the_expiry_of_a_job_that_has_crashed_does_not_count(declare, web1):
    sync = declare(unique(until="end"))
    first = call(sync, expires=60)
    web1.store.requeue(web1.fetch().tag, RequeueReason.CRASHED)
    assert call(sync) == first


def test_the_expiry_of_a_job_that_runs_or_backs_off_does_not_count(app, make_worker):
    ids = []

    @app.task(shared=False, lazy=False)
    @unique(until="end")
    def sync(account):
        ids.append(call(sync))
        raise Backoff(600)

    first = call(sync, expires=3600)
    make_worker().drain()
    assert [*ids, call(sync)] == [first] * 2


@pytest.mark.parametrize("options", [{}, ACME, {"queue": "eu"}], ids=["plain", "header", "queue"])
@pytest.mark.parametrize(
    "changes",
    [{}, {"queue": "slow"}, {"headers": {"attempt": 2}}, {"priority": 9}],
    ids=["same", "queue", "headers", "priority"],
)
def test_a_retry_keeps_the_key_of_its_job(app, clock, make_worker, options, changes):
    runs = []

    @app.task(bind=True, shared=False, lazy=False)
    @unique(until="end")
    def sync(self, account):
        runs.append(self.request.id)
        raise self.retry(countdown=60, **changes)

    worker = make_worker("jobs,eu,slow")
    first = call(sync, expires=3600, **options)
    for _ in range(2):
        worker.drain()
        assert call(sync, **options) == first
        clock.advance(61)
    assert runs == [first] * 2
    assert call(sync, **BOLT) != first


@each_decorator
def test_a_relayed_call_keeps_its_id(app, declare, redis, decorator):
    declare(decorator)
    ids = [app.send_task("sync", [1], task_id=name).id for name in ("one", "two")]
    queued = [json.loads(raw)["headers"]["id"] for raw in redis.client.lrange("jobs", 0, -1)]
    assert ids == queued[::-1] == ["one", "two"]


def test_a_call_that_is_relayed_twice_or_has_an_id_from_its_class_is_dropped(app, declare, redis):
    sync = declare(unique())
    ids = {app.send_task("sync", [1], task_id="one").id for _ in range(2)}
    assert (ids, call(sync, task_id="two"), redis.client.llen("jobs")) == ({"one"}, "one", 1)


def test_a_job_that_a_consumer_without_the_package_has_taken_serves_no_call(app, declare, redis):
    sync = declare(unique())
    first = call(sync)
    for _ in range(150):
        app.send_task("work", sent_at=time.time() + 0.01)
    assert call(sync) == first
    redis.client.rpop("jobs")
    assert call(sync) != first


def test_a_job_behind_those_of_a_faster_clock_serves_a_call(app, declare):
    sync = declare(unique())
    for _ in range(100):
        app.send_task("work", sent_at=time.time() + 30)
    assert call(sync) == call(sync)


@pytest.mark.slow
def test_a_stock_worker_frees_the_key_of_a_job_whose_task_it_lacks(
    declare, redis, start_worker, tmp_path
):
    (tmp_path / "proj.py").write_text(
        "import celery_strategies\nfrom tests.support.project import app"
    )
    call(declare(unique()))
    assert redis.client.keys("*:unique*")
    start_worker(stock=True, pool="solo", project="proj")
    wait_until(lambda: not redis.client.keys("*:unique*"), "the key is free")


@pytest.mark.parametrize("is_taken", [False, True])
def test_the_job_of_a_missing_worker_takes_its_key_again_if_that_is_free(
    app, clock, make_worker, is_taken
):
    @app.task(shared=False, acks_late=True)
    @unique(until="end")
    def report(_):
        sleep(60)

    first, killed = call(report), make_worker(strategies_lease=None)
    killed.drain()
    killed.die()
    other = make_worker("other")
    other.run_for(clock, 40, 2)
    second = call(report) if is_taken else None
    assert second != first
    other.run_for(clock, 300, 2)
    with Client(app) as client:
        assert client.get_job(first).state.value == "waiting"
    assert call(report) == (second or first)
    killed._jobs.clear()


def test_a_detached_job_takes_its_key_along_to_kombus_list(declare, clock, store, redis):
    sync, info = (
        declare(unique(until="end")),
        WorkerInfo("away", lost_job_grace=9, may_be_silent=True),
    )
    first = call(sync)
    store.heartbeat("away", info)
    tag = store.fetch("away", 0, [QueueSpec("jobs")]).tag
    clock.advance(info.lease)
    assert store.unregister("away", only_if_stale=True) == (0, 0)
    store.requeue(tag, RequeueReason.NOT_STARTED)
    assert (call(sync), redis.client.llen("jobs")) == (first, 1)
