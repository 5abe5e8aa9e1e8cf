"""What a release does when it meets an earlier or a later one."""

from __future__ import annotations

import json
import time
from functools import partial

import billiard
import celery
import kombu
import pytest
from kombu import Connection, Queue

from celery_strategies import (
    Client,
    ImproperlyConfigured,
    StrategyConsumerMixin,
    checks,
    debounce,
    unique,
)
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import LAYOUT_VERSION
from celery_strategies.broker.probe import probe_server
from celery_strategies.settings import Settings
from tests.broker import conftest as broker_fixtures
from tests.broker.fleet import KEYS
from tests.support.waiting import wait_until
from tests.support.worker import ROOT

fleet = broker_fixtures.fleet

REFUSAL = f"Redis has version {LAYOUT_VERSION + 1} of the data layout"


@pytest.fixture
def newer_layout(redis, fleet):
    fleet.heartbeat("worker", slots=1)
    assert redis.client.incr(KEYS.layout) == LAYOUT_VERSION + 1


def test_a_worker_that_meets_a_newer_layout_keeps_its_lease_until_its_jobs_have_ended(
    redis, fleet, clock
):
    def get_remaining_lease():
        clock.advance(60)
        with pytest.raises(ResponseError, match=REFUSAL):
            fleet.heartbeat("worker")
        return redis.client.zscore(KEYS.workers, "worker") / 1000 - time.time()

    fleet.publish("a*2")
    slot = fleet.slot()
    assert slot.fetch() == "a1"
    redis.client.set(KEYS.layout, LAYOUT_VERSION + 1)
    assert get_remaining_lease() > 0
    assert slot.fetch() is None
    assert not fleet.store.get_reservations("worker")
    assert get_remaining_lease() < 0
    redis.client.set(KEYS.layout, LAYOUT_VERSION)
    fleet.heartbeat("worker")
    assert slot.fetch() == "a2"


def test_a_newer_worker_changes_nothing_while_an_older_one_has_a_lease(redis, fleet, clock):
    fleet.heartbeat("worker", slots=1)
    redis.client.decr(KEYS.layout)
    redis.client.hset(KEYS.worker("worker"), "layout", LAYOUT_VERSION - 1)
    before = {key: redis.client.dump(key) for key in redis.client.keys("strategies:*")}
    with pytest.raises(ImproperlyConfigured, match="older data layout: stop"):
        probe_server(fleet.store)
    with pytest.raises(ResponseError, match="older data layout: stop"):
        fleet.heartbeat("newer", slots=1)
    assert {key: redis.client.dump(key) for key in redis.client.keys("strategies:*")} == before
    clock.advance(60)
    fleet.heartbeat("newer", slots=0)
    fleet.heartbeat("newer", slots=1)
    assert int(redis.client.get(KEYS.layout)) == LAYOUT_VERSION


def test_removing_the_data_lets_an_older_release_start_again(
    app, redis, make_worker, send, command
):
    send("a", countdown=600)
    worker = make_worker()
    worker.drain()
    worker.stop()
    command("rollback")
    command("remove-data --force")
    assert (redis.client.exists(KEYS.layout), redis.client.llen("jobs")) == (0, 1)


def test_the_audit_log_ignores_the_fields_of_a_newer_release(app, redis):
    Client(app).pause(queue="jobs")
    [key] = redis.client.keys("*audit_log*")
    [(_, fields)] = redis.client.xrange(key)
    newer = {name: json.dumps({**json.loads(text), "zone": 1}) for name, text in fields.items()}
    redis.client.xadd(key, {**newer, "other": ""})
    assert [entry.action for entry in Client(app).iter_audit_log()] == ["pause", "pause"]


@pytest.mark.parametrize("module", [celery, kombu, billiard])
def test_an_unsupported_version_is_named(app, monkeypatch, module):
    def find_warnings():
        return [
            finding.message
            for finding in checks.run("app", app, Settings(), {})
            if finding.check == "versions"
        ]

    monkeypatch.setattr(module, "__version__", "5.99.0rc1")
    assert f"{module.__name__} 5.99.0rc1 is installed" in str(find_warnings())
    assert (
        f"    {module.__name__}{checks.app.SUPPORTED_VERSIONS[module]}\n"
        in (ROOT / "setup.cfg").read_text()
    )


def test_a_command_refuses_a_newer_layout(command, newer_layout):
    assert REFUSAL in command("status", exit_code=1)


@pytest.mark.parametrize("decorator", [unique, partial(unique, until="end"), partial(debounce, 5)])
def test_a_producer_still_publishes_to_a_newer_layout(
    app, redis, newer_layout, make_worker, clock, caplog, decorator
):
    runs = []

    @app.task(shared=False)
    @decorator()
    def rebuild():
        runs.append(True)

    before = set(redis.client.keys("strategies:*"))
    rebuild.delay()
    rebuild.delay()
    assert set(redis.client.keys("strategies:*")) == before
    assert caplog.text.count(REFUSAL) == 2
    redis.client.decr(KEYS.layout)
    make_worker().run_for(clock, 7)
    assert len(runs) == 2


def test_a_kombu_program_refuses_a_newer_layout(redis, newer_layout):
    class Program(StrategyConsumerMixin):
        connection = Connection(redis.url)

        def get_consumers(self, consumer_class, channel):
            return [consumer_class([Queue("jobs")])]

    with pytest.raises(ImproperlyConfigured, match=REFUSAL):
        Program().run()


@pytest.mark.slow
def test_a_worker_does_not_start_on_a_newer_layout(start_worker, newer_layout):
    worker = start_worker(wait=False)
    assert wait_until(worker.process.poll, "the worker has failed", 90) == 1
    assert REFUSAL in worker.log()
