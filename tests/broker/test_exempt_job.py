"""When sharing by time, one job of a queue may start in its tenant's turn although that tenant is passed over."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.broker.models import LimitId, TaskLimit, WorkerInfo
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, KEYS, SETTLEMENTS, Fleet, Slot
from tests.broker.test_least_busy import fetch, find_yield, turn_over
from tests.support.clock import Clock


def start_crowd(
    fleet: Fleet, clock: Clock, exports: str = "quiet*1", slots: int = 3, *, by_time: bool = True
) -> list[Slot]:
    """Start some exports. Return further slots, for which some tenant without a running job is always waiting."""
    fleet.store.set_queue_options("jobs", replace(FAIR, share_by_time=by_time))
    fleet.publish(exports)
    while fleet.fetch() != ".":
        pass
    info = WorkerInfo("worker", queues=("jobs",), slots=len(fleet.slots) + slots, lease=10**6)
    fleet.declare(info, replace(FAIR, share_by_time=by_time))
    fleet.publish(" ".join(f"crowd{number}-*60" for number in range(slots + 1)))
    fleet.classify()
    crowd = [fleet.slot() for _ in range(slots)]
    turn_over(crowd, clock, 0.1, 40)
    return crowd


@pytest.mark.parametrize("tenant", ["quiet", "-"])
@pytest.mark.parametrize("exports", [1, 2])
def test_a_tenants_exports_do_not_hold_back_its_short_jobs(fleet, clock, tenant, exports):
    slots = start_crowd(fleet, clock, f"{tenant}*{exports}")
    fleet.publish(f"{tenant}*5")
    assert turn_over(slots, clock, 0.1, 30).count(tenant[0]) == 5


def test_only_one_job_of_a_queue_is_exempt(fleet, clock):
    slots = start_crowd(fleet, clock, "quiet*1 other*1")
    fleet.publish("quiet*5 other*5")
    assert fetch(slots[:1]) in "qo"
    assert turn_over(slots[1:], clock, 0.1, 30) == "c" * 30


@pytest.mark.parametrize(("count", "by_time"), [(2, True), (3, False)], ids=["3 slots", "by jobs"])
def test_no_job_is_exempt_on_few_slots_or_when_sharing_by_jobs(fleet, clock, count, by_time):
    slots = start_crowd(fleet, clock, slots=count, by_time=by_time)
    fleet.publish("quiet*5")
    assert turn_over(slots, clock, 0.1, 30) == "c" * 30


def test_the_price_is_that_a_further_export_can_take_the_last_slot(fleet, clock):
    """Running exports are charged only when they end. ``docs/limitations.md`` has this case."""
    slots = start_crowd(fleet, clock, "exporter*3", slots=1)
    fleet.publish("exporter*1")
    assert "e" in turn_over(slots, clock, 0.1, 5)


def test_a_tenant_is_charged_for_its_exempt_job(fleet, clock):
    slots = start_crowd(fleet, clock)
    fleet.publish("quiet*5")
    assert fetch(slots[:1]) == "q"
    turn_over(slots[1:], clock, 0.5, 40)
    assert turn_over(slots, clock, 0.1, 20) == "c" * 20


@pytest.mark.parametrize("settle", [*SETTLEMENTS, "worker has left", "worker was deleted"])
def test_the_exemption_ends_however_the_job_does(fleet, clock, settle):
    slots = start_crowd(fleet, clock)
    fleet.heartbeat("other")
    fleet.publish("quiet*5")
    exempt = fleet.slot(worker="other")
    assert fetch([exempt, slots[0]]) == "qc"
    if settle == "worker has left":
        fleet.store.unregister("other")
    elif settle == "worker was deleted":
        fleet.client.delete(KEYS.worker("other"))
    else:
        SETTLEMENTS[settle](fleet.store, exempt.pop_tag())
    assert fetch(slots[:1]) == "q"


def test_no_job_is_exempt_from_its_tenants_limit(fleet, clock):
    slots = start_crowd(fleet, clock)
    fleet.store.override_limit(LimitId.for_tenant("jobs", "quiet"), LimitRule(1))
    fleet.publish("quiet*5")
    assert turn_over(slots, clock, 0.1, 9) == "c" * 9
    fleet.ack("quiet1")
    assert "q" in turn_over(slots, clock, 1, 30)


def test_a_job_that_waits_for_a_task_limit_leaves_the_exemption_to_the_next(fleet, clock):
    slots = start_crowd(fleet, clock)
    limit = TaskLimit("exports", LimitRule(1))
    assert fleet.store.acquire_limits(fleet.slots["quiet1"].pop_tag(), [limit])
    fleet.publish("quiet*2")
    assert slots[0].fetch() == "quiet2"
    assert not fleet.store.acquire_limits(slots[0].pop_tag(), [limit])
    assert slots[0].fetch() == "quiet3"


def test_the_exempt_job_yields_only_once_its_turn_is_over(fleet, clock):
    """If it yielded earlier, its slot would only fetch it again."""
    slots = start_crowd(fleet, clock)
    fleet.publish("quiet*1")
    assert fetch(slots[:1]) == "q"
    assert find_yield(slots[0]) is None
    turn_over(slots[1:], clock, 0.5, 40)
    assert find_yield(slots[0]) == "jobs"
