"""With ``strategies_stop_at_failure``, an ordered sequence waits until an operator has dealt with its failed job."""

from __future__ import annotations

import json

import pytest

from celery_strategies import ImproperlyConfigured
from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.collect.merge import merge_partitions
from celery_strategies.admin.collect.read import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.exporter import MetricsCollector
from celery_strategies.admin.snapshot import Partition
from celery_strategies.consumer.queues import validate_queue_names
from celery_strategies.settings import Settings
from celery_strategies.worker.checks import registry
from tests.support.records import get_records
from tests.support.waiting import sleep

ORDERS = {
    "single active consumer": {"strategies_single_active_consumer": ["jobs"]},
    "tenants": {"strategies_single_active_consumer": ["jobs"], "strategies_fair_share": True},
    "groups": {"strategies_group_mode": "fifo"},
}
FAILED = "--queue jobs --state failed --force"


class Ledger:
    """A task whose entries fail while they are listed in ``broken``."""

    def __init__(self, app):
        self.started, self.broken = [], {"a2"}

        @app.task(name="book", shared=False)
        def book(entry, seconds):
            self.started.append(entry)
            sleep(seconds)
            if entry in self.broken:
                raise ValueError(entry)

        self._task = book

    def book(self, entries, seconds=0, **options):
        """Publish entries. The first letter of each is its tenant and its group."""
        for entry in entries.split():
            headers = {"fair_key": entry[0], "group_key": entry[0]}
            self._task.apply_async([entry, seconds], task_id=entry, headers=headers, **options)

    def run(self, worker):
        """Return the entries that have started since the last call."""
        worker.drain()
        started, self.started = self.started, []
        return " ".join(started)


@pytest.fixture
def ledger(app, request):
    order = ORDERS[getattr(request, "param", "groups")]
    app.conf.update(order, strategies_stop_at_failure=["jobs"], strategies_lost_job_grace=20)
    return Ledger(app)


every_order = pytest.mark.parametrize("ledger", ORDERS, indirect=True)


@every_order
def test_the_sequence_waits_and_the_retry_goes_first(redis, ledger, make_worker, command):
    worker = make_worker()
    ledger.book("a1 a2 a3")
    assert ledger.run(worker) == "a1 a2"
    ledger.book("a4")
    command("jobs retry --force")
    assert ledger.run(worker) == "a2"
    ledger.broken.clear()
    command("jobs retry --force")
    assert ledger.run(worker) == "a2 a3 a4"
    assert not [name for name in redis.client.hkeys("strategies:{jobs}:state") if "stop" in name]


@every_order
def test_the_sequence_goes_on_without_its_failed_job(ledger, make_worker, command):
    worker = make_worker()
    ledger.book("a2 a3")
    assert ledger.run(worker) == "a2"
    command(f"jobs delete {FAILED}")
    assert ledger.run(worker) == "a3"


def test_a_group_stops_in_all_priorities_and_stops_no_other(ledger, make_worker, command):
    worker = make_worker()
    ledger.book("a2", priority=9)
    assert ledger.run(worker) == "a2"
    ledger.book("a3 b1")
    assert ledger.run(worker) == "b1"
    ledger.broken.clear()
    command("jobs retry --force")
    assert ledger.run(worker) == "a2 a3"


def test_the_retention_does_not_drop_the_failed_job(ledger, make_worker, command):
    command("retention --jobs 0 --force")
    worker = make_worker()
    ledger.book("a2 a3")
    assert ledger.run(worker) == "a2"
    ledger.broken.clear()
    command("jobs retry --force")
    assert ledger.run(worker) == "a2 a3"


@every_order
def test_a_stopped_sequence_is_visible(app, ledger, make_worker, command):
    ledger.book("a2 a3")
    ledger.run(make_worker())
    assert "jobs has stopped at a failed job" in command("status")
    assert "an earlier one has failed: retry or delete it" in command("explain a3")
    status = json.loads(command("status --json"))["queues"]["jobs"]
    assert status["throttled"] == 1
    assert status["ready"] == 0
    assert status["stopped_sequences"] == 1
    with connect(app) as store:
        [finding] = [
            each for each in registry.run("jobs", collect_snapshot(app, store)) if each.is_error
        ]
    assert finding.message.startswith("jobs has stopped at a failed job")
    assert finding.hint == "celery strategies jobs list --queue jobs --state failed"
    metrics = {each.name: each.samples for each in MetricsCollector(app, 100).collect()}
    assert [each.value for each in metrics["celery_strategies_stopped_sequences"]] == [1]
    assert [each.value for each in metrics["celery_strategies_failed_not_run"]] == [0]


def test_a_sequence_that_has_stopped_in_a_former_partition_is_visible(app, ledger, make_worker):
    worker = make_worker()
    ledger.book("a1")
    ledger.run(worker)
    with connect(app) as store:
        mapped = Partition("new", None, ("jobs",), collect_snapshot(app, store))
        ledger.book("a2 a3")
        ledger.run(worker)
        former = Partition("old", None, (), collect_snapshot(app, store))
    stopped = merge_partitions([mapped, former]).queues["jobs"].stopped_sequences
    assert [each.tenant for each in stopped] == ["a"]


def test_the_sequence_waits_for_the_job_of_a_dead_worker(ledger, clock, make_worker, command):
    dead, survivor = make_worker(), make_worker()
    ledger.book("a1", seconds=60)
    ledger.book("a3")
    assert ledger.run(dead) == "a1"
    dead.die()
    survivor.run_for(clock, 15)
    assert "on a worker that is missing" in command("explain a3")
    survivor.run_for(clock, 20)
    assert ledger.run(survivor) == ""
    command(f"jobs delete {FAILED}")
    assert ledger.run(survivor) == "a3"


def test_a_queue_without_an_order_is_refused(app):
    settings = Settings(stop_at_failure=("jobs",))
    with pytest.raises(ImproperlyConfigured, match="queue 'jobs' keeps no order"):
        validate_queue_names(app.amqp.queues.values(), settings, app.connection_for_read())


@every_order
def test_stock_workers_see_a_retry_after_a_rollback(redis, ledger, make_worker, command):
    worker = make_worker()
    ledger.book("a2 a3")
    assert ledger.run(worker) == "a2"
    worker.stop()
    command("rollback --queue jobs")
    command("jobs retry --force")
    assert redis.client.llen("jobs") == 2


@every_order
def test_repair_resumes_a_sequence_whose_failed_job_has_vanished(
    redis, ledger, make_worker, command
):
    worker = make_worker()
    ledger.book("a2 a3")
    assert ledger.run(worker) == "a2"
    command("repair")
    assert ledger.run(worker) == ""
    redis.client.delete("strategies:{jobs}:failed")
    redis.client.hdel("strategies:records", "a2")
    assert "1 sequence stopped at a job that is gone" in command("repair")
    assert ledger.run(worker) == "a3"
    assert "stopped" not in command("status")


@every_order
def test_deleting_a_whole_sequence_starts_none_of_its_jobs(app, ledger, make_worker):
    worker = make_worker()
    ledger.book("a2 a3 a4")
    assert ledger.run(worker) == "a2"
    Client(app).delete(JobSelector(queue="jobs"), on_progress=lambda _: worker.drain())
    assert ledger.run(worker) == ""


@every_order
@pytest.mark.parametrize("how", ["raises", "links", "is lost"])
def test_a_job_whose_arguments_must_not_be_kept_stops_its_sequence_without_them(
    app, redis, ledger, clock, make_worker, command, how
):
    @app.task(name="secret", shared=False, keep_failed=False)
    def secret(password, seconds=0):
        sleep(seconds)
        raise ValueError(password)

    if how == "links":
        ledger.book("a2", link=secret.si("hunter2"))
    else:
        headers = {"fair_key": "a", "group_key": "a"}
        secret.apply_async(["hunter2", 60 * (how == "is lost")], task_id="a2", headers=headers)
    ledger.book("a3")
    first, worker = make_worker(), make_worker()
    assert "a3" not in ledger.run(first)
    first.die()
    worker.run_for(clock, 35)
    assert ledger.run(worker) == ""
    [failed_job] = get_records(redis, "failed")
    assert "hunter2" not in str(failed_job)
    assert not json.loads(failed_job.message)["body"]
    jobs, selector = Client(app), JobSelector(ids=["a2"])
    assert jobs.get_job("a2").task == ("book" if how == "links" else "secret")
    [(reason, count)] = jobs.retry(selector).skipped.items()
    assert reason.startswith("kept without arguments, because of keep_failed=False")
    assert count == 1
    assert ledger.run(worker) == ""
    assert jobs.delete(selector).changed == 1
    assert ledger.run(worker) == "a3"


def test_a_lost_job_that_has_succeeded_does_not_stop_its_sequence(app, ledger, clock, make_worker):
    dead, survivor = make_worker(), make_worker()
    ledger.book("a1", seconds=60)
    ledger.book("a3")
    assert ledger.run(dead) == "a1"
    app.backend.mark_as_done("a1", None)
    dead.die()
    survivor.run_for(clock, 35)
    assert ledger.run(survivor) == "a3"
