"""Celery's own ways to purge delete every waiting job, wherever a worker has put it."""

from __future__ import annotations

import subprocess
import sys

import pytest
from kombu import Connection, Queue

from tests.support.worker import project_environment


@pytest.fixture(
    params=[{}, {"sep": ":", "global_keyprefix": "app:"}], ids=["default", "custom names"]
)
def backlog(request, redis, app, send, make_worker, log):
    """Leave one job each that is scheduled, throttled, classified, and in a priority level that Kombu lacks."""
    # The worker also makes the app current. With a custom separator, only the app tells which lists are priorities.
    app.conf.update(
        broker_transport_options=request.param,
        strategies_fair_share=True,
        strategies_priority_levels=3,
        strategies_limits={"tenants": {"*": {"rate": "1/h"}}},
    )
    app.tasks["rated"].rate_limit = "1/h"
    worker = make_worker()
    send("first", task="rated")
    worker.drain()
    send("throttled", task="rated")
    send("scheduled", countdown=3600)
    send("second classified", tenant="acme")
    worker.drain()
    assert log.read() == ["first", "second"]
    assert len(redis.client.keys("*:jobs:1:*") + redis.client.keys("*:scheduled")) == 3
    worker.stop()
    send("urgent", priority=2)


def get_jobs(redis):
    """Return the keys that hold messages."""
    return [
        key
        for key in redis.client.scan_iter()
        if (redis.client.type(key) == "list" and key != "log") or "scheduled" in key
    ]


@pytest.mark.usefixtures("backlog")
def test_control_purge_deletes_and_counts_all_waiting_jobs(redis, app):
    assert app.control.purge() == 4
    assert not get_jobs(redis)


@pytest.mark.usefixtures("backlog")
def test_the_purge_command_deletes_and_counts_all_waiting_jobs(redis, app):
    output = subprocess.check_output(
        [sys.executable, "-m", "celery", "-A", "tests.support.project", "purge", "-f"],
        env=project_environment(redis.url, app.conf.changes, stock=True),
        text=True,
    )
    assert output.startswith("Purged 4 messages")
    assert not get_jobs(redis)


@pytest.mark.slow
def test_the_purge_option_also_deletes_jobs_that_an_earlier_worker_has_seen(
    redis, start_worker, stock, send, log
):
    send("scheduled", countdown=3600)
    send("first")
    worker = start_worker(stock=stock)
    log.wait(1)
    worker.end()
    send("waiting")
    assert "Erased 2 messages" in start_worker("jobs", "--purge", stock=stock).log()
    assert not get_jobs(redis)


def test_an_app_that_does_not_use_the_package_loses_no_other_queue_and_runs_no_script(redis):
    redis.client.lpush("shard", "{}")
    redis.client.lpush("shard:1", "{}")
    redis.client.config_resetstat()
    with Connection(redis.url, transport_options={"sep": ":"}) as connection:
        assert Queue("shard", channel=connection.default_channel).purge() == 1
    assert redis.client.keys() == ["shard:1"]
    assert "cmdstat_evalsha" not in redis.client.info("commandstats")


def test_a_queue_with_the_name_of_an_unused_priority_list_survives(
    redis, app, send, make_worker, command
):
    app.conf.broker_transport_options = {"sep": ":"}
    send("scheduled", countdown=3600)
    send("first")
    worker = make_worker()
    worker.drain()
    worker.stop()
    send("other", "jobs:1")
    with app.connection() as connection:
        assert connection.default_channel.queue_purge("jobs") == 1
    command("jobs delete --queue jobs --force")
    assert get_jobs(redis) == ["jobs:1"]


def test_other_transports_are_unaffected():
    with Connection("memory://") as connection:
        connection.Producer().publish("body", routing_key="purged")
        assert connection.default_channel.queue_purge("purged") == 1
