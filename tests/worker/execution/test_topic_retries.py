"""The retry of a job that came through a topic exchange, from a process that has never published to it."""

from __future__ import annotations

import celery
import pytest
from kombu import Exchange, Queue, binding, pools

EVENTS = Exchange("events", "topic", durable=False)
FEEDS = Queue("feeds", EVENTS, "feed.#")
SLOW = Queue("slow", EVENTS, "slow.#")


@pytest.fixture
def run(app, make_worker):
    """Publish a job through an exchange, let it retry once, and return the queue and routing key of each attempt."""
    attempts = []

    @app.task(bind=True, shared=False)
    def fetch(self, options):
        attempts.append((worker.slots[0].delivery.reservation.queue, self.request.delivery_info))
        if not self.request.retries:
            raise self.retry(countdown=0, **options)

    def run(queue=FEEDS, routing_key="feed.import", options=None):
        nonlocal worker
        worker = make_worker("feeds,slow")
        fetch.apply_async(
            [options or {}], queue=queue, routing_key=routing_key, exchange=queue.exchange
        )
        pools.reset()  # A worker's child has connections of its own.
        app.amqp._producer_pool = app._pool = None
        worker.drain()
        return [f"{queue} {info['routing_key']}" for queue, info in attempts]

    worker = None
    return run


@pytest.mark.parametrize(
    "feeds",
    [FEEDS, Queue("feeds", [binding(EVENTS, "feed.#")]), Queue("feeds")],
    ids=["the queue's exchange", "one of its bindings", "known only to the producer"],
)
def test_a_retry_keeps_its_queue_and_its_routing_key(app, run, feeds):
    app.conf.task_queues = [Queue("jobs"), feeds]
    assert run() == ["feeds feed.import"] * 2


def test_a_retry_does_not_repeat_the_job_in_another_queue_that_its_key_matches(app, run):
    app.conf.task_queues = [Queue("jobs"), FEEDS, Queue("slow", EVENTS, "*.import")]
    assert sorted(run()) == ["feeds feed.import"] * 2 + ["slow feed.import"] * 2


@pytest.mark.skipif(celery.VERSION < (5, 7), reason="needs retry_on_worker_lost")
def test_neither_does_the_retry_of_a_job_whose_process_has_died(app, start_worker, log, redis):
    app.conf.task_queues = [FEEDS, Queue("slow", EVENTS, "*.import")]
    with app.connection_for_write() as connection:
        for queue in app.conf.task_queues:
            queue.declare(channel=connection.default_channel)
    app.send_task("die", ["a"], queue=FEEDS, routing_key="feed.import")
    options = {"retry_on_worker_lost": True, "acks_late": False, "default_retry_delay": 0}
    start_worker("feeds", task_queues=None, task_annotations={"die": options})
    assert log.wait(2) == ["a", "a"]
    assert redis.client.llen("slow") == 1


def test_the_app_can_still_publish_to_the_exchange_after_a_retry(app, run, redis):
    app.conf.task_queues = [Queue("jobs"), FEEDS, SLOW]
    run()
    app.send_task("work", ["a"], queue="slow", routing_key="slow.a")
    assert redis.client.llen("slow") == 1


def test_a_retry_with_another_routing_key_follows_that(app, run):
    app.conf.task_queues = [Queue("jobs"), FEEDS, SLOW]
    options = {"routing_key": "slow.import"}
    assert run(FEEDS, "feed.import", options) == ["feeds feed.import", "slow slow.import"]


def test_a_producers_direct_exchange_stays_direct(app, run):
    direct = Exchange("imports", "direct")
    with app.connection_for_write() as connection:
        Queue("slow", direct, "slow").declare(channel=connection.default_channel)
    assert run(Queue("feeds", direct, "feed"), "feed") == ["feeds feed"] * 2
