"""Wrong settings for a cluster are refused with the reason, and a single server needs none of them."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
from kombu import Connection, Queue
from kombu.common import Broadcast

from celery_strategies import ImproperlyConfigured, limit
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.connect import place_worker
from celery_strategies.broker.partitions import open_partitions
from celery_strategies.contrib.cluster.partitions import PartitionMap
from celery_strategies.contrib.cluster.placement import validate_placement, validate_spread_queue
from celery_strategies.contrib.cluster.routes import find_spanning_limits
from celery_strategies.publishing.routes import get_task_queue
from celery_strategies.settings import LimitSettings, Settings, load_settings
from celery_strategies.worker.selection import configure_worker

MAPPING = {"reports": "a", "exports": "a", "jobs": ["b", "a"]}


def select(queues, **settings):
    connection = Connection(
        "redis-cluster://127.0.0.1:1", transport_options={"partitions": MAPPING}
    )
    queues = [Queue(each) if isinstance(each, str) else each for each in queues]
    conf = {f"strategies_{name}": value for name, value in settings.items()}
    placed = place_worker(load_settings(conf), connection, queues)
    validate_placement(queues, load_settings(conf), placed, connection)
    return placed.partition


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"partitions": ["a"]}, "must be a dict"),
        ({"partitions": {"jobs": []}}, "at least one partition"),
        ({"partitions": {"jobs": ["a", "a"]}}, "each once"),
        ({"partitions": {"jobs": "a}"}}, "must be a name of"),
        ({"partitions": {"jobs": 3}}, "must be a name of"),
        ({"partitions": {"jobs": "a"}, "global_keyprefix": "{app}:"}, "must have no braces"),
        ({"global_keyprefix": "{}:"}, "must have no braces"),
    ],
)
def test_an_invalid_mapping_is_refused(options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        PartitionMap(options)


@pytest.mark.parametrize(
    ("prefix", "expected"), [("", "{default}:"), ("app:", "app:{default}:"), ("{app}:", "{app}:")]
)
def test_keys_get_a_hash_tag_unless_the_prefix_has_one(prefix, expected):
    assert PartitionMap({"global_keyprefix": prefix}).get_key_prefix("default") == expected


def test_partitions_need_a_cluster():
    with pytest.raises(ImproperlyConfigured, match="redis-cluster://"):
        open_partitions(Connection("redis://", transport_options={"partitions": MAPPING}))
    with pytest.raises(ImproperlyConfigured, match="redis-cluster://"):
        place_worker(load_settings({"strategies_partition": "a"}), Connection("redis://"))


def test_a_worker_serves_the_partition_that_its_queues_have_in_common():
    assert select(["other"]) == "default"
    assert select(["reports", "exports", Broadcast("news")]) == "a"
    assert select(["jobs", "reports"]) == "a"
    assert select(["jobs"], partition="b") == "b"


def test_only_a_worker_that_names_its_partition_drains_a_queue_there(caplog):
    assert select(["reports"], partition="b") == "b"
    assert "Draining queue reports in partition b. Its new jobs go to a" in caplog.text

    connection = Connection("redis-cluster://", transport_options={"partitions": MAPPING})
    derived = place_worker(load_settings({}), connection, [Queue("other")])
    with pytest.raises(ImproperlyConfigured, match="only the queues of partition default"):
        validate_placement([Queue("reports")], Settings(), derived, connection)


@pytest.mark.parametrize(
    ("queues", "settings", "message"),
    [
        (["jobs"], {}, "Add --partition with one of a, b"),
        (["reports", "other"], {}, "reports is in a; other is in default"),
        (["jobs"], {"partition": "typo"}, "must be one of default, a, b"),
        (["jobs"], {"partition": "a", "group_mode": "fifo"}, "the queue has groups"),
        (["jobs"], {"partition": "a", "single_active_consumer": ["jobs"]}, "single active"),
        (["jobs"], {"partition": "a", "limits": {"queues": {"jobs": {"to": 1}}}}, "has a limit"),
        (["jobs"], {"partition": "a", "limits": {"tenants": {"*": {"to": 1}}}}, "tenant limits"),
    ],
)
def test_what_cannot_span_partitions_is_refused(queues, settings, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        select(queues, **settings)


@pytest.mark.parametrize(
    ("routes", "is_refused"),
    [
        ({"one": "reports", "two": {"queue": "exports"}}, False),
        ({"one": "reports", "two": "other"}, True),
        ({"one": "jobs", "two": "jobs"}, True),
    ],
)
def test_the_tasks_of_a_limit_must_be_routed_to_one_partition(app, routes, is_refused):
    app.conf.task_routes = routes
    for name in routes:

        @app.task(name=name, shared=False)
        @limit(1, name="crm")
        def task(): ...

    errors = list(find_spanning_limits(app, LimitSettings(), PartitionMap({"partitions": MAPPING})))
    assert ["limit crm would apply separately" in str(each) for each in errors] == [
        True
    ] * is_refused


@pytest.mark.parametrize(
    ("section", "name"), [("queues", "jobs"), ("tenants", "*"), ("tenants", "a")]
)
def test_a_spread_queue_can_have_a_percentage_but_no_rate(section, name):
    def validate(**rule):
        settings = load_settings({"strategies_limits": {section: {name: rule}}})
        validate_spread_queue(Queue("jobs"), settings, PartitionMap({"partitions": MAPPING}))

    validate(to="50%")
    with pytest.raises(ImproperlyConfigured, match="must be one partition"):
        validate(to="50%", rate="1/s")


def test_looking_up_a_route_adds_no_queue_and_survives_a_router_that_needs_arguments(app):
    app.conf.task_routes = [{"work": "routed"}, lambda name, args, *_, **__: args[0]]
    assert [get_task_queue(app.tasks[name]) for name in ("work", "late")] == ["routed", "jobs"]
    assert "routed" not in app.amqp.queues


def test_a_single_server_shows_no_partitions(app, send, command):
    send("a")
    assert not any(
        "partition" in command(line) for line in ("status", "status --json", "jobs list")
    )
    assert [job["partition"] for job in json.loads(command("jobs list --json"))["jobs"]] == [None]
    assert not [each for each in MetricsCollector(app, 1).collect() if "partition" in each.name]


@pytest.mark.parametrize(
    ("url", "options", "message"),
    [
        ("redis-cluster://{server}", {}, "refuses CLUSTER SLOTS"),
        ("redis-cluster://{server}/1", {}, "only database 0"),
        ("redis-cluster://{server};redis-cluster://:secret@{server}", {}, "only in host and port"),
        ("redis-cluster://{server}", {"address_map": {"a": "b"}}, "address_map"),
        ("redis-cluster://{server}", {"failover_timeout": "long"}, "failover_timeout"),
    ],
)
def test_a_wrong_url_or_option_stops_a_worker(redis, start_worker, url, options, message):
    url = url.format(server=f"127.0.0.1:{redis.port}")
    worker = start_worker(broker_url=url, broker_transport_options=options, wait=False)
    assert worker.wait() == 1
    assert message in worker.log()
    assert "Traceback" not in worker.log()
    assert "secret" not in worker.log()


def test_a_stock_worker_refuses_a_partition_that_it_cannot_read(app, caplog):
    worker = SimpleNamespace(app=app, pool_cls="solo", options={"strategies_partition": "a"})
    configure_worker(worker)
    with pytest.raises(SystemExit):
        worker.pool_cls()
    assert "'a': needs -P strategies" in caplog.text


def test_a_worker_with_only_broadcast_queues_serves_the_default_partition():
    options = {"partitions": {"all": "a"}}
    connection = Connection("redis-cluster://127.0.0.1:1", transport_options=options)
    assert place_worker(Settings(), connection, [Broadcast("all")]).partition == "default"
