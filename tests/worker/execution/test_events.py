"""Task events of many slots in one process."""

from __future__ import annotations

import json
from collections import Counter
from unittest.mock import Mock

import pytest
from kombu.transport.virtual.base import Base64

from celery_strategies.broker.connection import ConnectFailed
from celery_strategies.consumer.ipc.control_log import SetEvents
from tests.support.waiting import wait_until

JOBS = 300


@pytest.mark.parametrize("pool", ["prefork", "threads", "asyncio", "gevent"])
def test_every_event_of_concurrent_jobs_arrives_once_under_the_key_prefix(
    redis, app, start_worker, send, pool
):
    app.conf.broker_transport_options = {"global_keyprefix": "app:"}
    send("job " * JOBS)
    events = []
    with redis.client.pubsub() as subscription:
        subscription.subscribe("app:/0.celeryev/task.multi")
        wait_until(subscription.get_message, "the subscription is confirmed")
        start_worker("jobs", "-E", pool=pool, slots=4 if pool == "prefork" else 50)

        def receive():
            while message := subscription.get_message():
                events.extend(json.loads(Base64().decode(json.loads(message["data"])["body"])))
            return len(events) >= 3 * JOBS

        wait_until(receive, "all events have arrived")
    counts = Counter(event["type"] for event in events)
    assert counts == {"task-received": JOBS, "task-started": JOBS, "task-succeeded": JOBS}
    # The slots share one Lamport clock. Simultaneous events of two processes may get the same value.
    assert max(event["clock"] for event in events) > 2.5 * JOBS


def test_an_acked_job_runs_although_its_events_get_no_connection(make_worker, send, log):
    worker = make_worker()
    worker.context.control_log.broadcast(SetEvents(enabled=True))
    # As when another slot has failed to connect, while this one was waiting for the connection.
    worker.runner.stores.acquire = acquire = Mock(side_effect=ConnectFailed("refused"))
    send("a")
    worker.step()
    assert acquire.called
    assert log.read() == ["a"]
