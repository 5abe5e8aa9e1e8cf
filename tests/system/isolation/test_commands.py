"""A command does what it says in spite of a chain on the move, a malformed job, or a caller without settings."""

from __future__ import annotations

import base64
import json

import pytest
from celery import Celery, chain

from celery_strategies import Client, JobSelector, StrategiesError, setup, tenant
from celery_strategies.admin.jobs import cancel
from celery_strategies.admin.jobs.operation import Operation


@pytest.fixture
def client(app):
    setup(app)
    with Client(app) as client:
        yield client


@pytest.fixture
def start_evasive_chain(app, client, make_worker, monkeypatch):
    """Start a chain of ``acme``, which for some searches leaves each queue just before that is read."""

    def start(searches: int) -> str:
        worker = make_worker("a,b")
        steps = [app.tasks["work"].si("step").set(queue=queue) for queue in "ab" * 10]
        with tenant("acme"):
            chain(steps).delay()
        moves, edit_queue = iter(range(2 * searches)), Operation._edit_queue

        def move_on_and_edit(operation, part, queue):
            if queue in ("a", "b") and next(moves, None) is not None:
                worker.step()
                worker.ack()
            edit_queue(operation, part, queue)

        monkeypatch.setattr(Operation, "_edit_queue", move_on_and_edit)
        return client.list_jobs().jobs[0].workflow_id

    return start


@pytest.mark.parametrize(("by", "searches"), [("tenant", 1), ("tenant", 4), ("workflow", 1)])
def test_a_cancel_follows_a_chain_that_changes_queues(client, start_evasive_chain, by, searches):
    workflow_id = start_evasive_chain(searches)
    selector = (
        JobSelector(tenant="acme") if by == "tenant" else JobSelector(workflow_id=workflow_id)
    )
    result = client.cancel(selector)
    assert (result.changed, result.warnings, client.list_jobs().jobs) == (1, {}, [])


def test_an_excluded_queue_does_not_keep_a_cancel_from_following_a_chain(
    app, client, send, make_worker, start_evasive_chain
):
    app.conf.strategies_fair_share_exclude = ["ledger"]
    send("entry", "ledger", tenant="bolt", countdown=3600)
    make_worker("ledger").drain()
    start_evasive_chain(4)
    result = client.cancel(JobSelector(tenant="acme"))
    assert (result.changed, result.warnings) == (1, {})


def test_a_cancel_that_gives_up_says_so(client, start_evasive_chain, monkeypatch):
    monkeypatch.setattr(cancel, "SEARCH_AGAIN_SECONDS", 0)
    start_evasive_chain(4)
    [warning] = client.cancel(JobSelector(tenant="acme")).warnings
    assert "may have escaped" in warning


def test_a_cancel_does_not_hunt_the_tenants_new_jobs(client, send, make_worker, clock):
    def publish_new_job(_):
        clock.advance(1)
        send("new", tenant="acme", task_id="new")

    send("old", tenant="acme", countdown=3600)
    make_worker().drain()
    result = client.cancel(JobSelector(tenant="acme"), on_progress=publish_new_job)
    assert (result.changed, result.warnings) == (1, {})
    assert [job.id for job in client.list_jobs().jobs] == ["new"]


MALFORMED = [
    {"chain": ["x"]},
    {"chain": 5},
    {"chain": [{"options": 5}]},
    {"chain": [{"subtask_type": "chord"}]},
    {"chain": [{"options": {"chord": 1, "group_id": 1}}]},
    {"callbacks": [{"subtask_type": "group", "kwargs": 5}]},
    {"callbacks": json.loads("[" * 400 + "]" * 400)},
    {"chord": "x"},
]


@pytest.fixture(params=MALFORMED)
def ordinary(app, client, redis, request):
    """The results of three jobs that will fail, behind one with a malformed canvas."""
    app.tasks["add"].apply_async((1, "a"), task_id="bad")
    message = json.loads(redis.client.lpop("jobs"))
    message["body"] = base64.b64encode(json.dumps([[1, "a"], {}, request.param]).encode()).decode()
    redis.client.lpush("jobs", json.dumps(message))
    return [app.tasks["add"].delay(1, "a") for _ in range(3)]


def test_a_malformed_job_does_not_stop_a_retry(client, ordinary, make_worker):
    make_worker().drain()
    assert client.list_jobs(JobSelector(workflow_id="bad")).jobs
    result = client.retry(JobSelector())
    assert (result.changed, result.skipped) in [(4, {}), (3, {"malformed": 1})]


def test_a_malformed_job_does_not_keep_others_from_ending_as_cancelled(client, ordinary):
    client.app.send_task("half an emoji \ud83d")
    assert client.cancel(JobSelector()).changed == 5
    assert [result.state for result in ordinary] == ["REVOKED"] * 3


@pytest.mark.parametrize("name", [None, "operations"])
@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("retry", ["a"]),
        ("run_now", ["a"]),
        ("move", ["a", "other"]),
        ("cancel", ["a"]),
        ("rollback", []),
    ],
)
def test_a_client_with_only_the_brokers_url_refuses_what_needs_settings(
    redis, send, name, method, arguments
):
    send("a", task_id="a")
    with Celery(name, broker=redis.url, set_as_current=False) as bare, Client(bare) as client:
        bare.conf.timezone = "UTC"
        with pytest.raises(StrategiesError, match="your project's own app"):
            getattr(client, method)(*arguments)
        assert client.get_backlog("jobs").total == 1
