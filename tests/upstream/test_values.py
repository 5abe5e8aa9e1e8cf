"""Enum members, lazy strings and proxies behave as their values, wherever the package takes a name or a number."""

from __future__ import annotations

import json
import pickle
from types import MappingProxyType
from unittest.mock import patch
from uuid import UUID

import pytest
from celery import Celery
from celery.app.amqp import Queues
from kombu import Connection, Queue
from kombu.transport import memory

from celery_strategies import (
    NO_TENANT,
    BacklogFullError,
    Backoff,
    Client,
    JobSelector,
    JobState,
    Tenant,
    current_tenant,
    limit,
    tenant,
    unique,
)
from celery_strategies.broker.connect import split_failover_list
from celery_strategies.contrib.topics import EventBus
from celery_strategies.publishing.limits import get_job_limits
from celery_strategies.publishing.routes import get_task_queue
from celery_strategies.settings import Settings, load_settings
from celery_strategies.upstream.app import make_queues_plain
from celery_strategies.values import to_plain
from tests.support.spellings import SPELLINGS, STOCK_SPELLINGS, as_choice, as_member
from tests.support.waiting import wait_until

every_spelling = pytest.mark.parametrize("spell", SPELLINGS.values(), ids=list(SPELLINGS))
stock_spellings = pytest.mark.parametrize(
    "spell", STOCK_SPELLINGS.values(), ids=list(STOCK_SPELLINGS)
)


def read_messages(redis, key):
    return [json.loads(text) for text in reversed(redis.client.lrange(key, 0, -1))]


@every_spelling
@pytest.mark.parametrize("value", ["mail", 2**60, 0.5])
def test_a_value_is_itself_also_in_containers(spell, value):
    given = spell(value)
    nested = MappingProxyType({given: [(given,), {given}, Tenant(given)]})
    assert repr(to_plain(nested)) == repr({value: [(value,), {value}, Tenant(value)]})


@pytest.mark.parametrize("value", [None, True, UUID(int=7), NO_TENANT, JobState.FAILED, b"x"])
def test_other_values_keep_their_type(value):
    assert repr(to_plain(value)) == repr(to_plain(SPELLINGS["proxy"](value))) == repr(value)


def test_no_tenant_is_itself_behind_a_proxy():
    assert to_plain(SPELLINGS["proxy"](NO_TENANT)) is NO_TENANT


@every_spelling
def test_settings(spell):
    def configure(spell):
        return {
            "strategies_strategy": spell("max_len"),
            "strategies_pool": spell("threads"),
            "strategies_lease": spell(40),
            "strategies_fair_share": True,
            "strategies_fair_key_header": spell("customer"),
            "strategies_ranks": MappingProxyType({spell("mail"): spell(1)}),
            "strategies_single_active_consumer": [spell("ledger")],
            "strategies_silenced_checks": [spell("setup")],
            "strategies_partition": spell("a"),
            "strategies_limits": {
                spell("tasks"): {spell("sync"): {"rate": spell("5/s")}},
                "tenants": {spell("*"): {"to": spell("50%")}, spell(7): {"to": spell(2)}},
            },
        }

    assert repr(load_settings(configure(spell))) == repr(load_settings(configure(lambda x: x)))


@every_spelling
@pytest.mark.parametrize("source", ["function", "block", "header"])
def test_tenants(app, redis, spell, source):
    given = Tenant(spell("acme"), spell(2), spell("50%"))
    app.conf.update(strategies_strict=True, strategies_fair_share=lambda _: given)
    names = ("fair_key", "fair_weight", "fair_concurrency")
    headers = dict(zip(names, given, strict=True)) if source == "header" else None
    with tenant(given if source == "block" else None):
        app.tasks["work"].apply_async(["a"], headers=headers)
    [message] = read_messages(redis, "jobs")
    assert [message["headers"][name] for name in names] == ["acme", 2, "50%"]
    with tenant(spell(7)):
        assert current_tenant() == "7"


@every_spelling
def test_keys_and_the_arguments_of_decorators(app, spell):
    @app.task(name="sync", shared=False)
    @limit(to=spell(2), rate=spell("5/s"), name=spell("crm"), key=spell, cost=lambda _: spell(3))
    @unique(until=spell("end"), key=spell)
    def sync(account): ...

    [job_limit] = get_job_limits(sync, Settings().limits, ["acme"], {})
    assert repr((job_limit.name, job_limit.rule.concurrency, job_limit.cost)) == repr(
        ("crm[acme]", 2, 3.0)
    )
    assert sync.delay("acme").id == sync.delay("acme").id != sync.delay("bolt").id


@stock_spellings
def test_a_tasks_name_stays_the_apps_object_and_names_its_limits_by_value(app, make_worker, spell):
    name = spell("sync")
    app.conf.strategies_limits = {"tasks": {"sync": {"to": 5}}}

    @app.task(name=name, shared=False, rate_limit="1/s", ignore_result=False)
    @limit(to=1, key=lambda account: account)
    @unique
    def sync(account):
        return account

    limits = get_job_limits(sync, load_settings(app.conf).limits, ["acme"], {})
    assert [(each.name, each.rule.concurrency) for each in limits] == [
        ("sync[acme]", 5),
        ("rate of sync", None),
    ]
    first, second = (sync.delay("acme") for _ in range(2))
    make_worker().drain()
    assert (first.id, first.get(timeout=5)) == (second.id, "acme")
    assert sync.name is name


@stock_spellings
@pytest.mark.parametrize("way", ["name", "queue", "route", "default", "routing key"])
@pytest.mark.parametrize("settings", [{}, {"strategies_fair_share": True}], ids=["bare", "shared"])
def test_a_job_goes_to_the_lists_of_its_queues_value(redis, spell, way, settings):
    name = spell("reports")
    options = {
        "name": {"queue": name},
        "queue": {"queue": Queue(name)},
        "routing key": {"exchange": "", "exchange_type": "topic", "routing_key": name},
    }.get(way, {})
    with Celery(broker=redis.url, set_as_current=False) as app:
        app.conf.update(settings, broker_transport_options={"global_keyprefix": spell("shop:")})
        app.conf.task_routes = {"work": {"queue": name}} if way == "route" else None
        app.conf.task_default_queue = as_member("reports") if way == "default" else "celery"
        app.send_task(spell("work"), priority=spell(3), **options)
        assert redis.find_lists("*reports\x06*") == ["shop:reports\x06\x163"]
        with app.connection_for_write() as connection:
            assert connection.default_channel.queue_declare("reports").message_count == 1


@stock_spellings
def test_a_job_with_a_priority_is_found_behind_a_custom_separator(
    app, redis, send, make_worker, log, spell
):
    app.conf.broker_transport_options = {"sep": spell(":")}
    send("a b", priority=3)
    # The list of 0.1.0, and of a producer without this package, has the name of an enum member in it.
    assert redis.find_lists("jobs*") == [f"jobs{spell(':')}3"]
    with app.connection_for_write() as connection, Client(app) as client:
        assert connection.default_channel.queue_declare("jobs").message_count == 2
        assert len(client.list_jobs(JobSelector(queue="jobs")).jobs) == 2
        # The channels that a worker opens for itself must read the bindings and fill the lists of the app's.
        [server] = pickle.loads(pickle.dumps(split_failover_list(connection)))
        with server:
            assert server.default_channel.get_table("jobs") == [("jobs", "", "jobs")]
            app.send_task("work", ["c"], queue="jobs", priority=3, connection=server)
    make_worker().drain()
    assert log.read() == ["a", "b", "c"]


@stock_spellings
def test_a_tasks_queue_is_not_the_name_of_an_enum_member(app, spell):
    app.conf.task_routes = {"work": {"queue": spell("reports")}}
    assert repr(get_task_queue(app.tasks["work"])) == "'reports'"


@pytest.mark.parametrize("is_selected", [False, True])
def test_queues_that_were_collected_before_the_import_become_plain(is_selected):
    given = Queue(as_member("reports"))
    app = Celery(set_as_current=False)
    with patch.object(Queues, "_add", Queues._add.__wrapped__):
        app.amqp.queues = [given]
    app.amqp.queues.select([given.name] * is_selected)
    make_queues_plain(app)
    [(key, queue)] = app.amqp.queues.consume_from.items()
    assert repr((key, queue.name, given.name.name)) == repr(("reports", "reports", "MEMBER"))


@stock_spellings
def test_the_backlog_limit(app, send, spell):
    app.conf.update(strategies_fair_share=True, strategies_max_backlog={spell("reports"): 2})
    with pytest.raises(BacklogFullError):
        send("a b c d", spell("reports"), tenant=spell("acme"))


@every_spelling
def test_the_clients_arguments(app, send, make_worker, log, spell):
    app.conf.strategies_fair_share = True
    send("a", tenant="acme", task_id="a")
    jobs, acme, other = map(spell, ("jobs", "acme", "other"))
    with Client(app, spell("ada")) as client:
        worker = make_worker("jobs,other")
        client.pause(queue=jobs, tenant=acme, duration=spell(60))
        client.set_limit(tenant=acme, to=spell(2), rate=spell("5/s"))
        client.set_weight(spell(2), queue=jobs, tenant=acme)
        worker.drain()
        assert client.get_backlog(jobs, acme).total == 1
        assert client.get_job(spell("a"), queue=jobs, tenant=acme).id == "a"
        assert client.explain(spell("a"), queue=jobs).job.id == "a"
        selector = JobSelector(task=spell("work"), ids=[spell("a")], states=[spell("paused")])
        assert (client.move(selector, other).changed, log.read()) == (1, [])
        worker.drain()
        assert log.read() == ["a"]
        assert {entry.user for entry in client.iter_audit_log()} == {"ada"}


@pytest.mark.parametrize("spell", [as_member, as_choice])
def test_ids(app, make_worker, log, spell):
    app.conf.strategies_fair_share = True

    @app.task(name="sync", shared=False)
    @unique
    def sync(): ...

    sync.apply_async(task_id=spell("a"))
    assert sync.delay().id == "a"
    assert JobSelector(ids=map(spell, "ab")).ids == {"a", "b"}
    app.tasks["work"].apply_async(["b"], task_id="b")
    app.control.revoke(spell("b"))
    make_worker().drain()
    assert log.read() == []


@every_spelling
def test_our_options_of_a_task(app, make_worker, spell):
    options = {"time_slice": 5, "checkpoint_timeout": 60, "max_backoff": 10}

    @app.task(shared=False, **{name: spell(value) for name, value in options.items()})
    def export():
        raise Backoff(1)

    @app.task(shared=False, keep_failed=SPELLINGS["member of a plain enum"](False))
    def fail():
        raise ValueError

    jobs = [task.delay().id for task in (export, fail)]
    make_worker().drain()
    with Client(app) as client:
        assert [job.state.value for job in client.get_jobs(jobs).values()] == ["throttled"]


def test_a_function_that_is_also_a_mapping_stays_a_function():
    class Tenants(dict):
        __call__ = dict.get

    tenants = Tenants()
    assert to_plain(tenants) is tenants


def test_another_librarys_channel_for_redis_opens():
    class Transport(memory.Transport):
        driver_type = "redis"

    with Connection(transport=Transport) as connection:
        assert not hasattr(connection.default_channel, "global_keyprefix")


@every_spelling
def test_topics(app, make_worker, spell):
    bus, received = EventBus(app), []

    @bus.on(spell("orders.*"), queue=spell("billing"), rank=spell(1))
    def bill(topic, _payload):
        received.append(topic)

    bus.publish(spell("orders.paid"))
    make_worker("billing").drain()
    assert received == ["orders.paid"]


@pytest.mark.parametrize("spelling", STOCK_SPELLINGS)
def test_a_worker_serves_such_an_app(app, start_worker, log, spelling):
    app.conf.broker_transport_options = {
        "global_keyprefix": "shop:",
        "sep": as_member(":"),
        "priority_steps": [0, 5],
    }
    worker = start_worker(
        "", slots=3, project="tests.upstream.values_project", env={"SPELLING": spelling}
    )
    for name in "aab":
        app.send_task("report", [name, 600], queue="reports", priority=5)
    assert sorted(log.wait(2)) == ["a", "b"]
    with Client(app) as client:
        throttled = JobSelector(states=["throttled"])
        wait_until(lambda: client.list_jobs(throttled).jobs, "the second job waits")
        snapshot = client.get_snapshot()
    assert sorted(snapshot.queues) == ["jobs", "mail", "reports"]
    assert "MEMBER" not in " ".join(log.server.client.keys("*strategies*"))
    assert "Error" not in worker.log()


def test_a_cached_no_tenant_is_still_the_same_object():
    """The pickle names the module and the class that release 0.2.0 has."""
    cached = b"ccelery_strategies.publishing.tenant\nNoTenant\n(Vno tenant\ntR."
    assert pickle.loads(cached) is NO_TENANT
