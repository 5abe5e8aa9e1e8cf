"""A ``volatile-*`` policy evicts any key that expires. No job, debounced call, pause or revoke is in such a key.

An ``allkeys-*`` policy evicts jobs, which is reported.
"""

from __future__ import annotations

import time

import pytest

from celery_strategies.admin.diagnosis.doctor import run_checks
from celery_strategies.broker.constants import REVOKE_TTL
from celery_strategies.broker.models import LimitId, QueueSpec, TaskLimit
from celery_strategies.broker.models.ids import Target
from celery_strategies.consumer.sidecar.evictions import EvictionMonitor
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.support.waiting import wait_until

DAY = 86_400


@pytest.fixture(params=["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"])
def evict(request, fleet: Fleet):
    """Return a function that makes Redis evict all that the policy allows."""
    client = fleet.client
    fleet.store.set_queue_options("jobs", FAIR)

    def evict_all() -> None:
        assert client.info("keyspace")["db0"]["expires"]
        client.config_set("maxmemory-policy", request.param)
        client.config_set("maxmemory", 1)
        wait_until(lambda: not client.info("keyspace")["db0"]["expires"], "the keys are evicted")
        client.config_set("maxmemory", 0)

    yield evict_all
    client.config_set("maxmemory", 0)
    client.config_set("maxmemory-policy", "noeviction")


def test_jobs_and_their_concurrency_limits_stay(fleet: Fleet, evict):
    crm, slot = TaskLimit("crm", LimitRule(1)), fleet.slot()
    fleet.publish("a*5")
    fleet.fetch(2)
    fleet.slots["a1"].schedule(-1)
    fleet.store.fail_job(fleet.slots["a2"].pop_tag(), "a reason")
    assert [slot.start(crm), fleet.slot().start(crm)] == ["a3", None]
    evict()
    fleet.store.promote_scheduled(["jobs"])
    fleet.retry_failed_jobs()
    assert fleet.slot().start(crm) is None
    assert sorted(iter(lambda: slot.start(crm), None)) == ["a1", "a2", "a4", "a5"]


def test_pauses_overrides_and_revokes_stay(fleet: Fleet, evict):
    store, until_ms = fleet.store, 1000 * (time.time() + 60)
    store.pause(Target(queue="other").pause_id, until_ms)
    store.pause(Target(queue="jobs", tenant="a").pause_id, until_ms)
    store.pause(Target(tenant="b").pause_id, until_ms)
    store.pause(Target(task="mail").pause_id, until_ms)
    store.override_limit(LimitId.for_tenant("jobs", "c"), LimitRule(0))
    store.override_limit(LimitId.for_tenant(None, "f"), LimitRule(0))
    store.revoke(["revoked"])
    evict()
    fleet.publish("a*1 b*1 c*1 f*1")
    fleet.publish("d*1", "other")
    assert fleet.drain("jobs other") == ""
    fleet.publish("e*1")
    assert fleet.slot().start(TaskLimit("pause of mail", LimitRule())) is None
    assert fleet.client.zscore(KEYS.revoked, "revoked")


def test_the_latest_call_of_a_debounced_job_stays(fleet: Fleet, evict):
    fleet.debounce("first")
    fleet.store.promote_scheduled(["jobs"])
    fleet.fetch()
    fleet.debounce("latest")
    fleet.slots["first"].requeue()
    evict()
    assert fleet.drain() == "latest"


def test_workers_clean_up_what_cannot_expire(fleet: Fleet, clock):
    fleet.store.pause(Target(queue="jobs", tenant="a").pause_id, 1000 * (time.time() + 60))
    fleet.store.revoke(["revoked"])
    fleet.debounce("first")
    fleet.debounce("latest")
    fleet.client.delete(KEYS.scheduled("jobs"))
    keys = KEYS.limit(LimitId.for_tenant("jobs", "a")), KEYS.revoked, KEYS.root + "unique:ab"
    for seconds, remaining in ((59, 3), (2, 2), (REVOKE_TTL + 8 * DAY, 0)):
        clock.advance(seconds)
        fleet.store.maintain_queues([QueueSpec("jobs")])
        assert fleet.client.exists(*keys) == remaining


def test_jobs_whose_records_are_gone_are_logged_and_counted(app, fleet: Fleet):
    app.conf.worker_enable_remote_control = False
    fleet.store.set_queue_options("jobs", FAIR)
    fleet.publish("a*3")
    fleet.fetch()
    fleet.slots["a1"].schedule(-1)
    fleet.client.delete(KEYS.records, KEYS.messages)
    fleet.store.promote_scheduled(["jobs"])
    assert fleet.drain() == ""
    [problem] = fleet.heartbeat("worker").problems
    assert problem.startswith("Jobs of queue jobs are lost")
    errors = [finding.message for finding in run_checks(app) if finding.is_error]
    assert "jobs has lost 3 jobs, because keys were evicted or deleted" in errors


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-lru"])
def test_evictions_are_logged_once_if_they_can_take_jobs(start_redis, caplog, policy):
    fleet = Fleet(start_redis("--maxmemory", "4mb", "--maxmemory-policy", policy, keep=False))
    monitor = EvictionMonitor(fleet.store)
    for now in (0, 10, 20):
        monitor.check(now)
        for number in range(50):
            fleet.client.set(f"cache:{number}", "x" * 100_000, ex=60)
    fleet.close()
    assert caplog.text.count("so waiting jobs may be lost") == (policy == "allkeys-lru")
