"""Smoke tests on a pytest-celery setup: a broker, a result backend and strategies workers.

They cover the four strategies, priority levels, weighted fair share, topics, consumer priority and the single active
consumer.
"""

from __future__ import annotations

import pytest
from celery import group
from pytest_celery import RESULT_TIMEOUT, CeleryTestSetup, CeleryWorkerCluster

from tests.contrib.topics.project import add_handlers


@pytest.mark.parametrize(
    "worker_options",
    [
        pytest.param({"pool": "prefork"}, id="prefork"),
        pytest.param({"pool": "threads"}, id="threads"),
    ],
)
def test_canvas_returns_its_result(celery_setup: CeleryTestSetup):
    assert celery_setup.ready()
    app = celery_setup.app
    add = app.tasks["add"]
    workflow = add.s(1, 1) | group(add.s(10), add.s(20), app=app) | add.s([100])
    assert workflow.delay().get(timeout=RESULT_TIMEOUT) == [12, 22, 100]


def test_worker_replies_to_remote_control(celery_setup: CeleryTestSetup):
    hostname = celery_setup.worker.hostname()
    stats = celery_setup.app.control.inspect([hostname], timeout=RESULT_TIMEOUT).stats()
    assert "strategies" in stats[hostname]


@pytest.mark.parametrize(
    ("worker_options", "order"),
    [
        pytest.param({"strategies_strategy": strategy}, order, id=strategy)
        for strategy, order in {
            "priority": "a1 a2 r1 e1 e2 e3",
            "round_robin": "a1 r1 e1 a2 e2 e3",
            "max_len": "e1 a1 e2 a2 r1 e3",
            "min_len": "r1 a1 a2 e1 e2 e3",
        }.items()
    ],
)
def test_strategy_orders_the_backlog(celery_setup: CeleryTestSetup, send, log, order):
    celery_setup.worker.container.service.end()
    send("e1 e2 e3", "emails")
    send("r1", "reports")
    send("a1 a2", "alerts")
    celery_setup.worker.restart()
    assert log.wait(6) == order.split()


class TestPriorityLevels:
    @pytest.fixture
    def settings(self):
        return {"strategies_priority_levels": 3}

    def test_urgent_jobs_go_first_and_bulk_jobs_last(
        self, celery_setup: CeleryTestSetup, send, log
    ):
        celery_setup.worker.container.service.end()
        send("bulk", priority=2)
        send("usual1 usual2")
        send("urgent", priority=0)
        celery_setup.worker.restart()
        assert log.wait(4) == ["urgent", "usual1", "usual2", "bulk"]


class TestFairShare:
    @pytest.fixture
    def settings(self):
        return {"strategies_fair_share": True}

    def test_twice_the_weight_gets_twice_the_turns(self, celery_setup: CeleryTestSetup, send, log):
        celery_setup.worker.container.service.end()
        send("a1 a2 a3 a4", tenant="acme")
        send("b1 b2 b3 b4", tenant="bolt", weight=2)
        celery_setup.worker.restart()
        assert log.wait(8) == ["b1", "a1", "b2", "b3", "a2", "b4", "a3", "a4"]


class TestTopics:
    @pytest.fixture
    def settings(self):
        function = "tests.contrib.topics.project:get_tenant"
        return {"strategies_fair_share": True, "strategies_event_fair_share": function}

    @pytest.fixture
    def worker_options(self):
        return {"queues": "audit,billing", "project": "tests.contrib.topics.project"}

    def test_events_go_by_rank_and_then_by_tenant(self, celery_setup: CeleryTestSetup, redis, log):
        celery_setup.worker.container.service.end()
        bus = add_handlers(celery_setup.app, redis.url)
        for name in ("a1", "a2", "b1"):
            bus.publish(f"refunds.{name}", {"tenant": name[0]})
        celery_setup.worker.restart()
        assert log.wait(6) == [
            f"{handler} refunds.{name}"
            for handler in ("billing", "audit")
            for name in ("a1", "b1", "a2")
        ]


def test_job_of_a_killed_worker_runs_after_the_restart(celery_setup: CeleryTestSetup, send, log):
    send("interrupted", "jobs", "late", 3600)
    log.wait(1)
    celery_setup.worker.kill()
    celery_setup.worker.restart()
    assert log.wait(2) == ["interrupted", "interrupted"]


def test_broker_restart_neither_loses_nor_repeats_jobs(celery_setup: CeleryTestSetup, send, log):
    send("a b c", "jobs", "late", 0.3)
    log.wait(1)
    celery_setup.broker.restart()
    send("d")
    assert log.wait(7) == ["a", "a done", "b", "b done", "c", "c done", "d"]


class TestSingleActiveConsumer:
    @pytest.fixture
    def worker_options(self):
        return {"strategies_single_active_consumer": ["jobs"]}

    @pytest.fixture
    def celery_worker_cluster(self, create_worker_node):
        return CeleryWorkerCluster(create_worker_node(), create_worker_node())

    def test_standby_resumes_the_interrupted_job(self, celery_setup: CeleryTestSetup, send, log):
        send("first second", "jobs", "late", 3600)
        log.wait(1)
        standby, active = sorted(
            celery_setup.worker_cluster, key=lambda node: "] received" in node.logs()
        )
        active.kill()
        standby.assert_log_exists("] received")
        assert log.wait(2) == ["first", "first"]


class TestConsumerPriority:
    @pytest.fixture
    def settings(self):
        # On other queues, a standby still takes a job now and then.
        return {"strategies_single_active_consumer": ["jobs"]}

    @pytest.fixture
    def celery_worker_cluster(self, create_worker_node):
        return CeleryWorkerCluster(
            create_worker_node(), create_worker_node(strategies_consumer_priority=10)
        )

    def test_standby_waits_until_the_preferred_worker_stops(
        self, celery_setup: CeleryTestSetup, send, log
    ):
        standby, preferred = celery_setup.worker_cluster
        standby.assert_log_exists("Standing by on queue jobs")
        send("a b c")
        log.wait(3)
        preferred.container.service.end()
        send("d")
        assert log.wait(4) == ["a", "b", "c", "d"]
        standby.assert_log_exists("] received")
        assert [node.logs().count("] received") for node in (preferred, standby)] == [3, 1]
