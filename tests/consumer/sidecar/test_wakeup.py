"""A new job wakes an idle slot immediately, without waking all of them."""

from __future__ import annotations

import random
import threading
import time
from contextlib import nullcontext
from queue import Empty, SimpleQueue

import pytest
from kombu import Connection

from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer.context import WorkerContext
from celery_strategies.consumer.mixin import StrategyConsumerMixin
from celery_strategies.consumer.outcomes import Finished
from celery_strategies.consumer.slot import Slot
from celery_strategies.settings import Settings
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


class PlainConsumer(StrategyConsumerMixin):
    """The fetch loop of a slot that records and acks each message."""

    def __init__(self, context, index, stores, fetched):
        self._slot, self.fetched = Slot(context, index, stores), fetched

    def consumer_context(self):
        return nullcontext()

    def run(self):
        for _ in self.consume(safety_interval=3600):
            pass

    def _open_delivery(self, delivery):
        self.fetched.put(delivery.reservation.message)
        return Finished()


class Workers:
    """Workers without Celery, whose slots are threads of this process and put messages into ``fetched``."""

    def __init__(self, url, count, slots):
        self.fetched = SimpleQueue()
        self.contexts = [
            WorkerContext(Connection(url), Settings(), name="test", max_slots=slots)
            for _ in range(count)
        ]
        self.threads = []
        for context in self.contexts:
            context.set_queues({QueueSpec("jobs"): QueueOptions()})
            stores = StorePool(context.broker, slots)
            for index in range(slots):
                slot = PlainConsumer(context, index, stores, self.fetched)
                self.threads.append(threading.Thread(target=slot.run))
                self.threads[-1].start()
        wait_until(
            lambda: all(context.table.worker.waits_for_marker for context in self.contexts),
            "all are idle",
        )

    def count_fetches(self):
        return sum(
            sum(slot.call_number for slot in context.table.slots) for context in self.contexts
        )

    def close(self):
        for context in self.contexts:
            for slot in context.table.slots:
                slot.should_stop = True
            context.wake_all()
        for thread in self.threads:
            thread.join()
        for context in self.contexts:
            context.close()


@pytest.fixture
def start_workers(redis):
    started = []

    def start(count, slots):
        started.append(Workers(redis.url, count, slots))
        return started[-1]

    yield start
    for workers in started:
        workers.close()


@pytest.mark.parametrize("slots", [1, 4])
def test_no_wake_up_is_ever_lost(redis, start_workers, slots):
    workers = start_workers(1, slots)
    rng = random.Random(slots)
    for n in range(1500):
        batch_size = rng.choice([1, 1, 1, 2, 5])
        redis.client.lpush("jobs", *[f"{n}"] * batch_size)
        for _ in range(batch_size):
            # A slot that missed its wakeup would sleep for an hour.
            assert workers.fetched.get(timeout=20) == f"{n}".encode()
        time.sleep(rng.choice([0, 0, 0.0002, 0.001]))
    with pytest.raises(Empty):
        workers.fetched.get(timeout=0.01)


def test_one_job_wakes_few_of_many_idle_workers(redis, start_workers):
    workers = start_workers(12, 1)
    before = workers.count_fetches()
    for n in range(100):
        redis.client.lpush("jobs", n)
        workers.fetched.get(timeout=20)
        time.sleep(0.02)
    assert workers.count_fetches() - before < 100 * 4


def test_worker_polls_a_server_without_client_tracking(app, start_redis, start_worker, send, log):
    broker = start_redis("--rename-command", "CLIENT", "")
    app.conf.broker_url = broker.url
    start_worker(slots=2, needs_wakeup=True)
    for n in range(20):
        send(f"{n}")
        log.wait(n + 1)
