"""The data layout has a version, and a release refuses a later one."""

from __future__ import annotations

import pytest
from kombu import Connection, Queue
from kombu.exceptions import OperationalError

from celery_strategies import ImproperlyConfigured, StrategyConsumerMixin, unique
from celery_strategies.broker.connection import ResponseError
from celery_strategies.broker.constants import LAYOUT_VERSION
from tests.broker import conftest as broker_fixtures
from tests.broker.fleet import KEYS
from tests.support.waiting import wait_until

fleet = broker_fixtures.fleet

REFUSAL = f"Redis has version {LAYOUT_VERSION + 1} of the data layout"


@pytest.fixture
def newer_layout(redis, fleet):
    fleet.heartbeat("worker", slots=1)
    assert redis.client.incr(KEYS.layout) == LAYOUT_VERSION + 1


def test_a_running_worker_stops_fetching_from_a_newer_layout(fleet, newer_layout):
    fleet.publish("a*1")
    with pytest.raises(ResponseError, match=REFUSAL):
        fleet.heartbeat("worker")
    with pytest.raises(ResponseError, match="UNKNOWN worker"):
        fleet.fetch()


def test_a_command_refuses_a_newer_layout(command, newer_layout):
    assert REFUSAL in command("status", exit_code=1)


def test_a_producer_refuses_a_newer_layout_only_where_it_depends_on_it(app, redis, newer_layout):
    @app.task(shared=False)
    @unique()
    def rebuild(): ...

    with pytest.raises(OperationalError, match=REFUSAL):
        rebuild.apply_async(retry=False)
    app.send_task("work")
    assert redis.client.llen("jobs") == 1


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
