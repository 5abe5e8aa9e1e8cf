"""Jobs reach a worker whatever their priority, the names of the keys, or the state of Kombu's bindings."""

from __future__ import annotations

import json
import time
from unittest.mock import MagicMock

import pytest
from kombu import Connection, Exchange

from celery_strategies.worker import restore
from tests.contrib.topics.project import add_handlers
from tests.support.waiting import wait_until
from tests.support.worker import DATA_LOSS_WORKERS

PROJECT_WITH_TOPICS = """
from kombu import Exchange, Queue
from tests.support.project import app

app.conf.task_queues = [Queue("jobs", Exchange("shop", "topic"), "orders.#")]
"""


@pytest.mark.parametrize(
    ("settings", "order"),
    [
        ({}, "None -1 4 '3' 50"),  # Kombu's steps are 0, 3, 6 and 9.
        ({"strategies_priority_levels": 10}, "-1 None '3' 4 50"),
    ],
    ids=["stock steps", "ten levels"],
)
def test_priorities_out_of_range_or_of_another_type_are_consumed_in_order(
    app, make_worker, send, log, settings, order
):
    app.conf.update(settings)
    for priority in (50, 4, "3", None, -1):
        send(repr(priority), priority=priority)
    make_worker().drain()
    assert log.read() == order.split()


def test_a_message_without_a_delivery_tag_runs(redis, make_worker, send, log):
    send("untagged")
    message = json.loads(redis.client.rpop("jobs"))
    del message["properties"]["delivery_tag"]
    redis.client.lpush("jobs", json.dumps(message))
    send("next")
    make_worker().drain()
    assert log.read() == ["untagged", "next"]


def test_a_queue_whose_name_contains_the_separator_is_consumed_and_listed(
    app, make_worker, send, log
):
    app.conf.broker_transport_options = {"sep": ":"}
    send("later", "eu:mail", priority=3)
    send("first", "eu:mail")
    send("other", "eu")
    worker = make_worker("eu:mail")
    worker.drain()
    assert [queue["name"] for queue in worker.control("active_queues")] == ["eu:mail"]
    assert log.read() == ["first", "later"]


def test_jobs_and_remote_control_work_after_kombus_bindings_are_deleted(
    redis, app, start_worker, send, log
):
    worker = start_worker()
    send("before")
    log.wait(1)
    redis.client.delete(*redis.client.keys("_kombu.binding.*"))
    send("after")
    assert log.wait(2) == ["before", "after"]
    assert app.control.ping([worker.name], timeout=10)


@pytest.mark.slow
@pytest.mark.parametrize("options", DATA_LOSS_WORKERS.values(), ids=DATA_LOSS_WORKERS)
def test_bindings_are_restored_after_redis_loses_its_data(
    app, start_redis, start_worker, tmp_path, log, options
):
    (tmp_path / "topics.py").write_text(PROJECT_WITH_TOPICS)
    server = start_redis(keep=False)
    app.conf.update(broker_url=server.url, broker_transport_options={"global_keyprefix": "p:"})
    start_worker(project="topics", **options)
    server.restart()
    wait_until(lambda: server.client.exists("p:_kombu.binding.shop"), "the binding is restored")
    shop = Exchange("shop", "topic")
    app.tasks["work"].apply_async(["a"], exchange=shop, routing_key="orders.new", declare=[shop])
    assert log.wait(1) == ["a"]


@pytest.mark.slow
def test_a_green_worker_remembers_its_revokes_after_redis_loses_its_data(
    app, start_redis, start_worker, send, log
):
    server = start_redis(keep=False)
    app.conf.broker_url = server.url
    start_worker(pool="gevent")
    assert app.control.revoke("revoked", reply=True, limit=1, timeout=20)
    server.restart()
    for name in ("revoked", "other"):
        send(name, task_id=name)
    assert log.wait(1) == ["other"]


@pytest.mark.slow
def test_bindings_are_restored_only_on_the_selected_server(start_redis, start_worker):
    first, second = start_redis(keep=False), start_redis(keep=False)
    worker = start_worker(
        broker_url=f"{first.url};{second.url}", worker_enable_remote_control=False
    )
    first.client.config_set("maxclients", 1)
    first.client.flushall()
    worker.wait_for_line("Cannot restore the bindings")
    first.client.config_set("maxclients", 100)
    wait_until(lambda: first.client.exists("_kombu.binding.jobs"), "the binding is restored")
    assert second.client.dbsize() == 0


def test_a_failed_restore_is_repeated_only_after_a_heartbeat(monkeypatch):
    """Otherwise a frozen Redis would block the main process again and again."""
    monkeypatch.setattr(restore, "RETRY_DELAY", 0)
    consumer = MagicMock()
    consumer.pool.context.broker.servers = [Connection("redis://")]
    connect, worker = consumer.pool.context.broker.open_channel, consumer.pool.table.worker
    connect.side_effect, worker.heartbeat_at = TimeoutError, time.monotonic()
    restorer = restore.StateRestorer(consumer)
    for _ in range(3):
        restorer.run_if_needed()
    assert connect.call_count == 1
    worker.heartbeat_at = time.monotonic() + 1
    restorer.run_if_needed()
    assert connect.call_count == 2


@pytest.mark.slow
def test_declarations_that_redis_refuses_are_logged_and_repeated(start_redis, start_worker):
    server = start_redis(keep=False)
    worker = start_worker(broker_url=server.url)
    server.client.execute_command("ACL", "SETUSER", "default", "-multi")
    server.client.flushall()
    worker.wait_for_line("Cannot restore the bindings")
    server.client.execute_command("ACL", "SETUSER", "default", "+multi")
    wait_until(lambda: server.client.exists("_kombu.binding.jobs"), "the binding is restored")


@pytest.mark.slow
def test_every_feature_stays_within_the_key_prefix_that_an_acl_allows(
    app, redis, start_redis, start_worker, send, log, command
):
    # Kombu uses PSUBSCRIBE for remote control, and Redis compares such a pattern literally with those of the ACL.
    user = "--user shop on >secret ~p:* resetchannels &p:* &p:/0.celery.pidbox +@all"
    server = start_redis(*user.split())
    url = server.url.replace("//", "//shop:secret@")
    app.conf.update(
        broker_url=url,
        result_backend=url,
        broker_transport_options={"global_keyprefix": "p:"},
        result_backend_transport_options={"global_keyprefix": "p:"},
        strategies_fair_share=True,
        strategies_priority_levels=3,
        strategies_single_active_consumer=["ledger"],
        strategies_limits={"tasks": {"late": {"to": 1}}, "tenants": {"acme": {"to": 1}}},
        strategies_unknown_task_grace=0,
    )
    worker = start_worker(
        "jobs,ledger,audit",
        "-E",
        "--consumer-priority=1",
        slots=2,
        project="tests.contrib.topics.project",
    )
    app.control.revoke("revoked", destination=[worker.name], reply=True, timeout=10)
    command("pause --queue jobs --tenant acme")
    send("limited limited", task="late", tenant="acme", priority=2)
    send("rated rated rated rated", task="rated")
    send("scheduled", countdown=0.2)
    send("retried", "ledger", "again", 1)
    send("crashed", task="die")
    app.send_task("no.such.task", ignore_result=True)
    add_handlers(app, redis.url).publish("news")
    command("resume --queue jobs --tenant acme")
    assert app.tasks["add"].delay(1, 2).get(20) == 3
    log.wait(14)
    for line in ("status", "limits", "repair"):
        command(line)
    assert worker.end() == 0
    command("rollback --queue jobs")
    assert server.client.acl_log() == []
    assert [key for key in server.client.keys("*") if not key.startswith("p:")] == []
