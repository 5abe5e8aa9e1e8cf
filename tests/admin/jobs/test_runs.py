"""A job tells its story: when it was published, and how each of its latest runs went."""

from __future__ import annotations

import json

import pytest
from celery.exceptions import Reject

from celery_strategies import Backoff, Client, JobSelector, checkpointed, setup
from celery_strategies.broker.constants import EARLIER_RUNS_PROPERTY, MAX_RUNS
from celery_strategies.broker.models.runs import EarlierRuns
from celery_strategies.contrib.resumable import job as resumable_job
from celery_strategies.errors import StrategiesError
from tests.support.packing import read_jobs
from tests.support.waiting import wait_until


@pytest.fixture(params=[False, True], ids=["plain", "tenants"])
def client(app, request):
    app.conf.strategies_fair_share = request.param
    app.conf.strategies_history = 10
    return Client(app)


def tell(job):
    return [(run.attempt, run.outcome, run.error) for run in job.runs]


@pytest.mark.usefixtures("timed_runs")
def test_the_story_holds_across_all_kinds_of_retry(app, client, make_worker, clock, command):
    endings = iter(["retry", Reject(requeue=True), "back off", KeyError("vat"), "retry", None])

    @app.task(name="sync", bind=True, shared=False, acks_late=True)
    def sync(task):
        clock.advance(2)
        if (ending := next(endings)) == "retry":
            raise task.retry(exc=OSError("no reply"), countdown=4)
        if ending:
            raise Backoff(3) if ending == "back off" else ending

    published_at = clock.time()
    sync.apply_async(task_id="a")
    clock.advance(7)
    worker = make_worker()
    worker.run_for(clock, 10, interval=5)
    job = client.get_job("a")
    assert tell(job) == [
        (1, "retried", "OSError: no reply"),
        (2, "requeued", None),
        (3, "backed off", None),
        (4, "failed", "KeyError: 'vat'"),
    ]
    assert [run.wait for run in job.runs] == pytest.approx([7, 1, 0, 5], abs=0.05)
    assert f"2.0 s {worker.name} failed KeyError: 'vat'" in " ".join(command("explain a").split())
    assert json.loads(command("explain a --json"))["job"]["runs"][0]["outcome"] == "retried"
    assert client.retry(JobSelector(ids=["a"])).changed
    assert (client.get_job("a").attempts, client.get_job("a").last_error) == (4, "KeyError: 'vat'")
    worker.run_for(clock, 5, interval=5)
    job = client.get_job("a")
    assert tell(job) == [
        (3, "backed off", None),
        (4, "failed", None),
        (5, "retried", "OSError: no reply"),
        (6, "succeeded", None),
    ]
    assert [run.wait for run in job.runs] == pytest.approx([0, 5, 0, 1], abs=0.05)
    assert [run.run_time for run in job.runs] == pytest.approx([2] * 4, abs=0.05)
    assert {run.worker for run in job.runs} == {worker.name}
    assert (job.attempts, job.started_at) == (6, job.runs[-1].started_at)
    assert (job.first_sent_at, job.run_time) == pytest.approx((published_at, 2), abs=0.05)


@pytest.mark.parametrize(("task", "outcomes"), [("late", "lost running"), ("work", "lost")])
def test_the_run_time_on_a_lost_worker_is_unknown(
    app, client, make_worker, send, clock, task, outcomes
):
    app.conf.update(strategies_lease=2, strategies_lost_job_grace=0)
    send("a", "jobs", task, 600, task_id="a")
    first = make_worker()
    first.drain()
    first.die()
    make_worker().run_for(clock, 5)
    job = client.get_job("a")
    assert [run.outcome for run in job.runs] == outcomes.split()
    assert (job.runs[0].worker, job.runs[0].run_time, job.run_time) == (first.name, None, None)
    assert job.attempts == len(job.runs)


def test_a_crashed_child_counts_as_an_attempt(client, start_worker, send):
    start_worker()
    send("a", "jobs", "die", 2, task_id="a")
    wait_until(lambda: client.get_job("a").finished_at)
    assert tell(client.get_job("a")) == [
        (1, "crashed", None),
        (2, "crashed", None),
        (3, "succeeded", None),
    ]


@pytest.mark.parametrize("pages", [3, 2 * MAX_RUNS])
@pytest.mark.usefixtures("timed_runs")
def test_yields_are_runs_of_one_attempt(app, client, make_worker, send, clock, monkeypatch, pages):
    monkeypatch.setattr(resumable_job, "CALL_INTERVAL", 0)

    @app.task(name="export", shared=False, resumable=True, time_slice=0)
    def export():
        for page in checkpointed(range(pages)):
            clock.advance(1)
            send("urgent" * (page < pages - 1), priority=0)

    export.apply_async(task_id="a", priority=9)
    make_worker(strategies_lease=60).drain()
    job = client.get_job("a")
    assert tell(job) == [
        *[(1, "yielded", None)] * min(pages - 1, MAX_RUNS),
        (1, "succeeded", None),
    ]
    assert (job.attempts, job.run_time) == pytest.approx((1, pages), abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["retry", "reject"])
def test_a_thousand_attempts_take_bounded_room(app, redis, client, make_worker, how):
    sizes = []

    @app.task(name="poll", bind=True, shared=False, acks_late=True, max_retries=None)
    def poll(task):
        sizes.append(sum(len(record + message) for _, record, message in read_jobs(redis.client)))
        if len(sizes) <= 1000:
            error = OSError(str(len(sizes)) * 1000)
            raise task.retry(exc=error, countdown=0) if how == "retry" else Reject(requeue=True)

    poll.apply_async(task_id="a")
    make_worker().drain()
    assert max(sizes) < sizes[0] + 800
    assert [run.attempt for run in client.get_job("a").runs] == list(range(1001 - MAX_RUNS, 1002))


@pytest.mark.parametrize(
    "stored", [1, "", "[]", "[1,2,3]", '[1,1,[[NaN,1,1,"w","retried",null]]]', "[1,1e999,[]]"]
)
def test_a_malformed_story_stops_neither_a_retry_nor_a_list(
    client, make_worker, send, clock, stored
):
    send("a", "jobs", "again", 1, task_id="a", **{EARLIER_RUNS_PROPERTY: stored})
    assert client.get_job("a").runs == ()
    make_worker().run_for(clock, 1)
    assert client.get_job("a").attempts == 2


@pytest.mark.usefixtures("patient_backend")
class TestReturnValue:
    @pytest.mark.parametrize("keep", [0, 10])
    def test_it_is_read_when_asked_for_and_shortened(self, app, make_worker, command, keep):
        app.tasks["add"].apply_async(["sun", "day"], task_id="a")
        app.tasks["add"].apply_async([["x" * 900] * 99, []], task_id="long")
        make_worker(strategies_history=keep).drain()
        assert "sunday" not in command("explain a") + command("explain a --json")
        assert command("explain a --return-value").endswith("returned   'sunday'\n")
        assert json.loads(command("explain a --return-value --json"))["return_value"] == "'sunday'"
        assert 1000 < len(Client(app).get_return_value("long")) <= 2003

    @pytest.mark.parametrize(("keep", "is_private"), [(0, True), (10, True), (10, False)])
    def test_it_is_hidden_with_the_arguments(self, app, make_worker, keep, is_private):
        app.tasks["add"].keep_failed = not is_private
        app.tasks["add"].apply_async([1, 2], task_id="a", argsrepr=None if is_private else "secret")
        make_worker(strategies_history=keep).drain()
        with pytest.raises(StrategiesError, match="hidden"):
            Client(app).get_return_value("a")

    def test_a_missing_value_is_explained(self, send, make_worker, command):
        send("a", task_id="a", ignore_result=True)
        assert "its state is waiting" in command("explain a --return-value", 1)
        make_worker(strategies_history=10).drain()
        assert "may ignore its result" in command("explain a --return-value", 1)

    def test_that_of_an_earlier_job_with_the_same_id_is_not_shown(self, app, make_worker, clock):
        app.backend.store_result("a", "of another tenant", "SUCCESS")
        clock.advance(600)
        app.tasks["add"].apply_async([1, 2], task_id="a")
        make_worker(strategies_history=10).drain()
        with pytest.raises(StrategiesError, match="another job"):
            Client(app).get_return_value("a")

    def test_that_of_an_id_that_tenants_share_is_not_shown(self, app, make_worker):
        setup(app, tenant=lambda job: job.args[0])
        for tenant in ("acme", "bolt"):
            app.tasks["add"].apply_async([tenant, ""], task_id="a")
        make_worker(strategies_history=10).drain()
        with pytest.raises(StrategiesError, match="another tenant"):
            Client(app).get_return_value("a")


def test_a_retry_carries_its_count_its_latest_runs_and_only_the_last_error():
    runs = EarlierRuns.read({})
    for number in range(1, 9):
        runs = runs.add(number, 1, "worker", "retried", f"request {number} was refused")
    runs = runs.add(9, 1, "worker", "yielded")
    carried = EarlierRuns.read({"properties": runs.as_properties()})
    assert carried.attempts == 8
    assert [(run.started_at, run.error) for run in carried.runs] == [
        (7, None),
        (8, "request 8 was refused"),
        (9, None),
    ]
