"""Only our own workers remove a dead one. Until then, it must not make anyone hide jobs from stock workers."""

from __future__ import annotations

import pytest

import celery_strategies
from celery_strategies import Client


@pytest.fixture(params=["expired", "missing"])
def dead_worker(request, app, clock, make_worker, send):
    """A dead worker of ``jobs``, which leaves a scheduled job. A worker of another queue may have found it missing."""
    celery_strategies.setup(app)
    app.conf.strategies_max_backlog = 5
    worker = make_worker("jobs")
    app.send_task("work", ["scheduled"], task_id="scheduled", countdown=3600)
    worker.drain()
    send("held", "jobs", "work", 1)
    worker.step()
    worker.die()
    clock.advance(11)
    if request.param == "missing":
        make_worker("other").run_for(clock, 15)
    with Client(app) as client:
        [dead] = [each for each in client.get_snapshot().workers if not each.is_alive]
    assert bool(dead.grace_ends_at) == (request.param == "missing")
    yield worker
    worker._jobs.clear()


def test_a_producer_classifies_nothing(dead_worker, redis, send):
    for tenant in ("acme", "bolt", "cobalt"):
        send("a b c d", tenant=tenant)
    assert redis.client.llen("jobs") == 12


def test_a_revoked_message_stays_for_a_stock_worker_to_report(dead_worker, app, redis):
    app.send_task("work", ["a"]).revoke()
    assert redis.client.llen("jobs") == 1


def test_a_job_that_is_run_early_goes_where_stock_workers_see_it(dead_worker, app, redis):
    with Client(app) as client:
        assert client.run_now("scheduled").changed == 1
    assert redis.client.llen("jobs") == 1


def test_deleting_the_queue_ends_its_pause(dead_worker, app):
    with Client(app) as client, app.connection_for_write() as connection:
        client.pause(queue="jobs")
        queue = app.amqp.queues["jobs"](connection)
        queue.declare()
        queue.delete()
        assert not client.get_snapshot().queues["jobs"].limit.paused_until


def test_a_purge_keeps_the_scheduled_jobs_as_after_the_death_of_a_stock_worker(
    dead_worker, app, send
):
    send("waiting")
    assert app.control.purge() == 1
    with Client(app) as client:
        assert client.get_job("scheduled")


def test_the_last_live_worker_says_what_stock_workers_cannot_see(dead_worker, make_worker, caplog):
    make_worker("jobs").context.close()
    assert "Stock workers cannot see the jobs that this worker leaves in jobs (1)" in caplog.text
