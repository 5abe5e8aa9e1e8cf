"""Deleted queues leave Redis, and all of the package's data can be removed."""

from __future__ import annotations

import pytest
from celery.utils.nodenames import worker_direct

from celery_strategies import Client, StrategiesError, debounce, setup, unique
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.broker.operations import removal
from tests.support.project import make_app
from tests.support.waiting import wait_until

DIRECT = worker_direct("web1@host")


@pytest.fixture
def delete(app):
    def delete(**options):
        with app.connection() as connection:
            queue = app.amqp.queues["import"](connection.default_channel)
            queue.declare()
            queue.delete(**options)

    return delete


@pytest.fixture
def find_traces(redis):
    """Return what is left of a queue, as another process sees it. An app remembers each queue that it has used."""

    def find_traces(queue="import"):
        found = [key for key in redis.client.keys(f"*{queue}*") if redis.client.ttl(key) == -1]
        with make_app(redis.url, {"broker_url": redis.url}) as other:
            if queue in Client(other).get_snapshot().queues:
                found.append("status")
            if queue in str(list(MetricsCollector(other, 10).collect())):
                found.append("metrics")
        return found + redis.client.keys("*deleted_queues")

    return find_traces


@pytest.fixture
def use(app, send, make_worker, command):
    """Return a worker whose queue has succeeded, throttled, scheduled and unique jobs, and overrides."""

    @app.task(name="sync", shared=False, lazy=False)
    @unique()
    def sync(name): ...

    def use():
        setup(app)
        app.tasks["rated"].rate_limit = "1/h"
        worker = make_worker("import", strategies_history=200)
        send("done " * 120, "import", tenant="acme")
        send("first throttled", "import", "rated", tenant="acme")
        send("later", "import", "sync", countdown=3600)
        command("set-limit --queue import --tenant * --to 50%")
        command("set-weight --queue import --tenant acme --to 2")
        command("pause --queue import --tenant bolt")
        send("paused", "import", tenant="bolt")
        worker.drain()
        command("pause --queue import")
        send("new", "import")
        worker.drain()
        return worker

    return use


def test_a_deleted_queue_leaves_the_status_the_metrics_and_redis(redis, use, delete, find_traces):
    use().stop()
    assert {"status", "metrics"} < {*find_traces()}
    delete()
    assert find_traces() == []
    kept = {
        key.removeprefix("strategies:").split(":")[0]
        for key in redis.client.keys("strategies:*")
        if redis.client.ttl(key) == -1
    }
    assert kept <= {"audit_log", "epoch", "layout"}


def test_a_queue_that_is_deleted_beside_its_worker_leaves_with_it(
    send, make_worker, delete, find_traces, log
):
    worker = make_worker("import", strategies_fair_share=True)
    delete()
    send("a", "import", tenant="acme")
    worker.drain()
    worker.stop()
    assert log.read() == ["a"]
    assert not [trace for trace in find_traces() if trace.startswith("strategies:")]


def test_a_deletion_beside_a_worker_ends_no_pause(send, make_worker, delete, command, log):
    worker = make_worker("import")
    command("pause --queue import")
    delete()
    worker.stop()
    send("a", "import")
    make_worker("import").drain()
    assert log.read() == []


def test_a_deleted_queue_stays_while_its_last_job_runs(
    store, send, make_worker, delete, find_traces
):
    worker = make_worker("import", strategies_fair_share=True)
    send("a", "import", "work", 1, tenant="acme")
    worker.drain()
    worker.context.set_queues({})
    worker.run_sidecar()
    delete()
    assert "status" in find_traces()
    worker.finish()
    worker.drain()
    store.maintain_queues([])
    assert find_traces() == []


def test_a_deleted_queue_stays_until_its_failed_jobs_are_gone(
    send, make_worker, delete, command, find_traces
):
    worker = make_worker("import")
    send("a", "import", "fail")
    worker.drain()
    worker.stop()
    delete(if_empty=True)
    assert "status" in find_traces()
    assert command("jobs delete --queue import --force").startswith("1 job deleted")
    command("repair")
    assert find_traces() == []


@pytest.mark.parametrize("end", ["stop", "crash"])
def test_a_direct_queue_leaves_with_its_worker(send, start_worker, log, find_traces, command, end):
    worker = start_worker(worker_direct=True, strategies_fair_share=True, strategies_lease=4)
    queue = worker_direct(worker.name)
    send("a", queue, tenant="acme")
    send("b")
    log.wait(2)
    assert "status" in find_traces(queue.name)
    if end == "stop":
        worker.end()
    else:
        wait_until(lambda: "running" not in command("jobs list"), "both jobs have ended")
        worker.crash()
        start_worker()
    wait_until(lambda: not find_traces(queue.name), "the queue is gone")


def test_a_rollback_removes_the_direct_queue_of_a_dead_worker(fake_worker, command, find_traces):
    fake_worker(queues=DIRECT.name).expire_lease()
    command("rollback")
    assert find_traces(DIRECT.name) == []


@pytest.mark.parametrize("job", ["scheduled", "classified", "late"])
def test_a_direct_queue_keeps_its_jobs_for_the_next_worker(
    clock, send, make_worker, command, log, find_traces, job
):
    worker = make_worker(DIRECT.name, strategies_fair_share=True)
    if job == "scheduled":
        send("a", DIRECT, countdown=1)
        worker.drain()
    elif job == "classified":
        send("a", DIRECT, tenant="acme")
        worker.run_sidecar()
    worker.stop()
    if job == "late":
        send("a", DIRECT)
    command("repair")
    assert "status" in find_traces(DIRECT.name)
    make_worker(DIRECT.name).run_for(clock, 2)
    assert log.read() == ["a"]


@pytest.mark.parametrize("prefix", ["", "app:", "a*[p]:"])
def test_all_data_is_removed_after_a_rollback_and_nothing_else(app, redis, use, command, prefix):
    app.conf.broker_transport_options = {"global_keyprefix": prefix}
    foreign = {"amp:strategies:queues", f"{prefix}strategies:momentum"}
    redis.client.mset(dict.fromkeys(foreign, 1))
    redis.client.hset(f"{prefix}strategies:subscriptions", "task", '["jobs", []]')
    worker = use()
    assert "workers still use the data" in command("remove-data --force", exit_code=1)
    worker.stop()
    assert "jobs of import would be lost" in command("remove-data --force", exit_code=1)
    command("rollback")
    assert "a history of 121 jobs" in command("remove-data --dry-run")
    assert "This cannot be undone" in command("remove-data", exit_code=1)
    output = command("remove-data --force")
    assert "a history of 121 jobs" in output
    assert "Skipped 1 key" in output
    assert set(redis.client.keys("*strategies*")) == foreign
    assert redis.client.llen(f"{prefix}import") == 4
    assert command("remove-data --force").startswith("Deleted 0 keys")


def test_the_functions_are_removed_and_another_app_keeps_working(
    app, redis, send, make_worker, log
):
    worker = make_worker()
    worker.drain()
    settings = {"broker_url": redis.url, "broker_transport_options": {"global_keyprefix": "old:"}}
    with make_app(redis.url, settings) as old:
        Client(old).remove_data()
    assert not redis.client.info("memory").get("number_of_libraries")
    send("a")
    worker.drain()
    assert log.read() == ["a"]


def test_the_job_of_a_dead_worker_must_be_recovered_and_reported_first(
    store, send, fake_worker, command
):
    send("a")
    worker = fake_worker()
    store.ack_early(worker.fetch().tag)
    worker.expire_lease()
    assert "are not recovered" in command("remove-data --force", exit_code=1)
    store.unregister("web1")
    assert "not been told of 1 ended job" in command("remove-data --force", exit_code=1)
    command("rollback")
    assert "with 1 failed job" in command("remove-data --force")


def test_a_job_that_arrives_during_the_removal_is_kept(app, monkeypatch):
    @app.task(name="index", shared=False, lazy=False)
    @debounce(60)
    def index(): ...

    monkeypatch.setattr(removal, "delete_finished_jobs", lambda _: index.delay())
    with pytest.raises(StrategiesError, match="a job has appeared"):
        Client(app).remove_data()
    assert Client(app).get_backlog("jobs").total == 1
