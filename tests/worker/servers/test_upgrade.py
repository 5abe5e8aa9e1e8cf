"""What a release does when it meets an earlier or a later one."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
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
    debounce,
    publish,
    setup,
    unique,
)
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import LAYOUT_VERSION
from celery_strategies.broker.probe import probe_server
from celery_strategies.settings import Settings
from celery_strategies.worker import checks
from tests.broker import conftest as broker_fixtures
from tests.broker.fleet import KEYS
from tests.support.waiting import wait_until
from tests.support.worker import PYTHONPATH, ROOT, project_environment
from tests.system.layouts.storage import read_keys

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


def test_a_worker_that_was_recovered_meanwhile_can_still_finish_its_job(redis, fleet, clock):
    fleet.heartbeat("worker", lease=3, lost_job_grace=15)
    fleet.publish("a*2")
    slot = fleet.slot()
    slot.fetch()
    fleet.store.ack_early(slot.held.tag)
    clock.advance(5)
    redis.client.set(KEYS.layout, LAYOUT_VERSION + 1)
    fleet.store.unregister("worker", only_if_stale=True)
    for _ in range(2):
        clock.advance(10)
        with pytest.raises(ResponseError, match=REFUSAL):
            fleet.heartbeat("worker")
        assert fleet.store.unregister("worker", only_if_stale=True) is None
    assert slot.fetch() is None
    assert not fleet.store.get_reservations("worker")


def test_a_worker_that_has_scaled_to_no_slots_stores_its_layout(redis, fleet):
    redis.client.delete(KEYS.layout)
    fleet.heartbeat("idle", queues=["jobs"], slots=0)
    assert redis.client.get(KEYS.layout) == str(LAYOUT_VERSION)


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


def test_a_debounced_call_of_an_older_producer_does_not_overtake_an_earlier_one(
    app, redis, make_worker, clock
):
    saved = []

    @app.task(shared=False)
    @debounce(5, key=lambda text: "draft")
    def save(text):
        saved.append(text)

    worker = make_worker()
    save.delay("first")
    clock.advance(1)
    redis.client.incr(KEYS.layout)
    save.delay("second")
    clock.advance(1)
    asyncio.run(publish(save.s("third")))
    redis.client.decr(KEYS.layout)
    worker.run_for(clock, 7)
    assert saved == ["first", "second", "third"]


def test_a_batch_of_an_older_producer_keeps_its_order(app, redis, newer_layout, make_worker, log):
    deduplicated = unique(app.tasks["late"])
    asyncio.run(publish(deduplicated.s("a"), app.tasks["work"].s("b"), deduplicated.s("c")))
    redis.client.decr(KEYS.layout)
    make_worker().drain()
    assert log.read() == ["a", "a done", "b", "c", "c done"]


def test_celerys_own_calls_change_nothing_in_a_newer_layout(app, redis, make_worker, send, caplog):
    setup(app)
    send("a", task_id="a", countdown=600)
    worker = make_worker()
    worker.drain()
    worker.stop()
    redis.client.incr(KEYS.layout)
    before = read_values(redis)
    app.control.revoke("a")
    assert REFUSAL in caplog.text
    with pytest.raises(ImproperlyConfigured, match=REFUSAL):
        app.control.purge()
    assert before.items() <= read_values(redis).items()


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


HOLDING_PROJECT = """
import pathlib, time
from tests.support.project import app, write

@app.task(name="hold", acks_late=True, reject_on_worker_lost=True)
def hold():
    write("held")
    while not pathlib.Path("release").exists():
        time.sleep(0.05)
    write("released")
"""


def test_a_worker_that_meets_a_newer_layout_finishes_its_job_and_takes_no_other(
    app, redis, start_worker, send, log, tmp_path
):
    (tmp_path / "holding.py").write_text(HOLDING_PROJECT)
    worker = start_worker(project="holding", slots=2, strategies_lease=3)
    app.send_task("hold")
    log.wait(1)
    redis.client.incr(KEYS.layout)
    worker.wait_for_line(REFUSAL)
    send("next")
    [(worker_id, lease_end_ms)] = redis.client.zrange(KEYS.workers, 0, -1, withscores=True)
    wait_until(
        lambda: redis.client.zscore(KEYS.workers, worker_id) > lease_end_ms + 6000,
        "the job has outlasted two leases",
    )
    (tmp_path / "release").touch()
    wait_until(lambda: not redis.client.exists(KEYS.records), "the job is acknowledged")
    assert worker.end() == 0
    assert log.read() == ["held", "released"]
    assert redis.client.llen("jobs") == 1


@pytest.fixture
def next_release(tmp_path):
    """The environment of a process whose copy of the package has the next layout."""
    package = shutil.copytree(ROOT / "celery_strategies", tmp_path / "next/celery_strategies")
    with (package / "broker/constants.py").open("a") as constants:
        constants.write("LAYOUT_VERSION += 1\n")
    return {"PYTHONPATH": os.pathsep.join([str(package.parent), PYTHONPATH])}


def test_after_going_back_an_older_worker_runs_all_jobs(
    app, redis, start_worker, send, log, next_release, tmp_path
):
    app.conf.strategies_fair_share = True
    with Client(app) as client:
        client.pause(tenant="acme")
    send("a1 a2 a3", tenant="acme")
    send("scheduled", tenant="bolt", countdown=3600, task_id="scheduled")
    send("first", tenant="bolt")
    newer = start_worker(env=next_release)
    assert log.wait(1) == ["first"]
    assert newer.end() == 0
    assert int(redis.client.get(KEYS.layout)) == LAYOUT_VERSION + 1
    assert not redis.client.exists("jobs")

    program = [sys.executable, "-m", "celery", "-A", "tests.support.project", "strategies"]
    environment = project_environment(redis.url, app.conf.changes) | next_release
    for arguments in (["rollback"], ["remove-data", "--force"]):
        subprocess.run([*program, *arguments], env=environment, cwd=tmp_path, check=True)

    with Client(app) as client:
        client.pause(queue="jobs")
        older = start_worker()
        assert client.get_backlog("jobs").total == 4
        client.resume(queue="jobs")
    assert log.wait(4) == ["first", "a1", "a2", "a3"]
    with Client(app) as client:
        client.run_now("scheduled")
        log.wait(5)
        assert older.end() == 0
        assert client.get_backlog("jobs").total == 0
    assert log.read() == ["first", "a1", "a2", "a3", "scheduled"]


def read_values(redis):
    """Return the values of the keys that are not about to expire."""
    return {key: stored["value"] for key, stored in read_keys(redis.url).items()}


CHANGES = {
    "cancel": lambda client: client.cancel("waiting"),
    "delete": lambda client: client.delete("waiting"),
    "move": lambda client: client.move("waiting", "other", create=True),
    "pause": lambda client: client.pause(queue="jobs"),
    "remove_data": lambda client: client.remove_data(),
    "repair": lambda client: client.repair(),
    "resume": lambda client: client.resume(queue="jobs"),
    "retry": lambda client: client.retry("failed"),
    "rollback": lambda client: client.rollback(),
    "run_now": lambda client: client.run_now("waiting"),
    "set_limit": lambda client: client.set_limit(queue="jobs", to=1),
    "set_retention": lambda client: client.set_retention(max_jobs=0),
    "set_weight": lambda client: client.set_weight(2, queue="jobs", tenant="acme"),
}


@pytest.mark.parametrize("method", CHANGES)
def test_a_client_that_is_already_connected_changes_nothing_in_a_newer_layout(
    app, redis, make_worker, send, method
):
    worker = make_worker(strategies_fair_share=True)
    send("failed", "jobs", "fail", tenant="acme", task_id="failed")
    worker.drain()
    worker.stop()
    send("waiting", tenant="acme", task_id="waiting", countdown=600)
    with Client(app) as client:
        client.get_backlog("jobs")
        redis.client.incr(KEYS.layout)
        before = read_values(redis)
        with pytest.raises(ImproperlyConfigured, match=REFUSAL):
            CHANGES[method](client)
        assert client.get_backlog("jobs").total == 1
        assert client.get_job("waiting")
    assert read_values(redis) == before
