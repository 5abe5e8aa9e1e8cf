"""Regression tests for combinations of features in which jobs were stranded, doubled, reordered or starved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.admin import Client, JobSelector
from celery_strategies.admin.repair import repair_store
from celery_strategies.broker.models import LimitId, RequeueReason, TaskLimit, WorkerInfo
from celery_strategies.broker.models.ids import Target
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.broker.test_groups import GROUPS
from tests.broker.test_order import CRM, HOUR_MS, occupy_crm

HOURLY_TENANTS = replace(FAIR, tenant_default_limit=LimitRule(interval_ms=HOUR_MS))


def test_a_lifted_tenant_limit_unblocks_although_the_heartbeat_reply_is_lost(fleet: Fleet):
    fleet.store.set_queue_options("jobs", HOURLY_TENANTS)
    fleet.publish("a*2")
    assert fleet.drain() == "a1"
    info = WorkerInfo("worker", queues=("jobs",))
    description = info.encode(), None, None, FAIR.encode()
    fleet.store.run_script("heartbeat", "worker", "digest", 0, *description)
    fleet.declare(info, FAIR)
    assert fleet.drain() == "a2"


def test_options_that_change_while_tenants_are_unblocked_ask_for_another_pass(fleet: Fleet):
    fleet.publish(" ".join(f"t{number}-*1" for number in range(300)))
    info = WorkerInfo("worker", queues=("jobs",))
    fleet.declare(info, FAIR)
    fleet.classify()
    assert fleet.store.heartbeat("worker", info, options=[HOURLY_TENANTS]).queues_to_unblock
    batches = fleet.store.unblock_tenants_in_batches("jobs")
    next(batches)
    fleet.store.heartbeat("worker", info, options=[FAIR])
    list(batches)
    assert [fleet.declare(info, FAIR).queues_to_unblock for _ in range(2)] == [["jobs"], []]


def test_a_retry_blocks_nothing_once_its_queue_is_no_longer_ordered(fleet: Fleet):
    fleet.store.set_queue_options("jobs", replace(FAIR, single_active=True))
    fleet.publish("a*2")
    assert fleet.fetch() == "a1"
    fleet.slots["a1"].schedule(HOUR_MS, keep_position=True)
    assert fleet.fetch() == "."
    fleet.store.set_queue_options("jobs", FAIR)
    assert fleet.fetch() == "a2"


@pytest.mark.parametrize("tenant", ["a", "*"])
@pytest.mark.parametrize("rule", [LimitRule(2), LimitRule(None, 1000, 5)], ids=["two", "rate"])
def test_no_override_lets_a_group_run_two_jobs(fleet: Fleet, tenant, rule):
    fleet.store.set_queue_options("jobs", GROUPS)
    fleet.store.override_limit(LimitId.for_selection("jobs", tenant), rule)
    fleet.publish("a*2")
    assert fleet.fetch(2) == "a1 ."


@pytest.mark.parametrize("reason", [RequeueReason.REJECTED, RequeueReason.CRASHED])
def test_an_ordered_job_that_is_requeued_forever_starves_no_other_tenant(fleet: Fleet, reason):
    fleet.store.set_queue_options("jobs", replace(FAIR, single_active=True))
    fleet.publish("a*2 b*1")
    slot, fetched = fleet.slot(), set()
    for _ in range(10):
        fetched.add(slot.fetch())
        slot.requeue(reason)
    assert fetched == {"a1", "b1"}


def test_a_late_call_does_not_throttle_a_job_that_has_outlasted_its_limit(fleet: Fleet, set_clock):
    timed, slot = TaskLimit("timed", LimitRule(1), duration_ms=1000), fleet.slot()
    fleet.publish("a*2")
    assert slot.start(timed) == "a1"
    set_clock(1)
    fleet.store.reconcile_running()
    assert fleet.slot().start(timed) == "a2"
    assert fleet.store.acquire_limits(slot.pop_tag(), [timed])


def test_many_blocked_groups_do_not_reverse_the_priorities_of_another(fleet: Fleet):
    fleet.store.set_queue_options("jobs", GROUPS)
    for number in range(101):
        fleet.publish(f"paused{number}*1")
        fleet.store.pause(Target(queue="jobs", tenant=f"paused{number}").pause_id, 9e12)
    fleet.publish("a*1")
    fleet.publish("a*1", priority=3)
    fleet.classify()
    assert fleet.fetch(2) == ". a1"


@pytest.mark.parametrize("lost", ["wait_list", "blocked_queues"])
def test_repair_restores_lost_wait_lists(fleet: Fleet, lost):
    fleet.store.set_queue_options("jobs", GROUPS)
    holder = occupy_crm(fleet)
    fleet.store.pause(Target(queue="jobs", tenant="b").pause_id, 9e12)
    fleet.publish("a*2 b*1")
    assert fleet.slot().start(CRM) is None
    fleet.client.delete(*fleet.client.keys(f"*:{lost}:*"))
    repair_store(fleet.store, dry_run=False)
    holder.ack()
    fleet.store.resume(Target(queue="jobs", tenant="b").pause_id)
    assert sorted(fleet.drain().split()) == ["a1", "a2", "b1"]


def test_a_used_burst_is_remembered_until_the_rate_has_refilled_it(fleet: Fleet):
    daily, slot = TaskLimit("daily", LimitRule(None, 24 * HOUR_MS, burst=5)), fleet.slot()
    fleet.publish("a*5")
    assert all(slot.start(daily) for _ in range(5))
    assert fleet.client.pttl(KEYS.limit(LimitId.for_task("daily"))) > 5 * 24 * HOUR_MS


def test_repair_finds_the_subqueues_of_a_plain_queue_whose_options_were_lost(fleet: Fleet):
    holder = occupy_crm(fleet)
    fleet.publish("a*2")
    assert fleet.slot().start(CRM) is None
    fleet.client.delete(KEYS.queues)
    repair_store(fleet.store, dry_run=False)
    holder.ack()
    assert fleet.drain() == "a1 a2"


def test_purging_an_unblocked_tenant_unblocks_the_next(app, fleet: Fleet):
    fleet.store.set_queue_options("jobs", FAIR)
    holder = occupy_crm(fleet)
    fleet.publish("a*1 b*1")
    assert fleet.slot().start(CRM) is None
    holder.ack()
    assert Client(app).delete(JobSelector(tenant="a")).changed == 1
    assert fleet.drain() == "b1"
