"""A later release may add fields and some values without raising the layout, so readers must accept them."""

from __future__ import annotations

import json

import pytest

from celery_strategies import Client, checkpointed
from celery_strategies.broker.models import CancelledJob, QueueOptions
from celery_strategies.broker.models.records import JobRecord
from celery_strategies.contrib.resumable import checkpointer
from celery_strategies.settings import LimitRule
from tests.contrib.resumable import conftest as resumable_fixtures
from tests.contrib.resumable.long_jobs import run_with_a_yield_at_each_checkpoint
from tests.support.stored import KEYS

no_throttle = resumable_fixtures.no_throttle


def test_queue_options_and_their_rules_may_have_unknown_fields():
    rule = {"concurrency": 2, "zone": 1}
    stored = {"queue_limit": rule, "tenant_limits": {"acme": rule}, "zone": 1}
    expected = QueueOptions(queue_limit=LimitRule(2), tenant_limits={"acme": LimitRule(2)})
    assert QueueOptions.parse(json.dumps(stored)) == expected


@pytest.mark.parametrize("error", ["ValueError", None], ids=["raised", "only a cause"])
def test_a_failed_job_may_have_an_unknown_cause_and_outcome(
    app, redis, make_worker, send, log, error
):
    send("a", "jobs", "fail", task_id="a")
    worker = make_worker()
    worker.drain()
    record = json.loads(redis.client.hget(KEYS.records, "a"))
    record["failure"].update(cause="evicted", error=error, zone=1)
    run = {"started_at": 1000, "ended_at": 2000, "worker": "w", "outcome": "moved", "zone": 1}
    redis.client.hset(KEYS.records, "a", json.dumps({**record, "runs": [run], "zone": 1}))
    with Client(app) as client:
        job = client.explain("a").job
        assert [run.outcome for run in job.runs] == ["moved", "failed"]
        assert job.failure.error == (error or "StrategiesError")
        client.retry("a")
    worker.drain()
    assert log.read() == ["a", "a"]


def test_a_cancelled_job_may_have_an_unknown_reason():
    fields = {"queue": "jobs", "state": "unreported", "cancelled": "evicted", "cancelled_at": "1"}
    record = JobRecord.parse(b"a", json.dumps(fields).encode(), b"{}")
    assert CancelledJob.from_record(record).reason.value == "cancelled"


def test_a_checkpoint_may_have_more_values(app, make_worker, monkeypatch, no_throttle):
    dumps = checkpointer.dumps
    done = []

    def dump_more(values, *args, **options):
        task_id, state, loop = values
        return dumps([task_id, state, loop and [*loop, "zone"], "zone"], *args, **options)

    @app.task(shared=False, resumable=True)
    def export():
        done.extend(checkpointed(range(3)))

    monkeypatch.setattr(checkpointer, "dumps", dump_more)
    export.delay()
    assert run_with_a_yield_at_each_checkpoint(make_worker()) > 1
    assert done == [0, 1, 2]
