"""G8: the periodic work of a worker does not grow with its slots, its queues or the fleet."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from celery_strategies.broker.models import JobStage, QueueSpec, TaskLimit, WorkerInfo
from celery_strategies.broker.models.workers import PendingWork
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.settings import LimitRule
from celery_strategies.strategies import STRATEGIES
from tests.broker.fleet import FAIR, KEYS, Fleet
from tests.broker.test_order import SINGLE


@pytest.fixture
def redis(start_redis):
    """A server of the test's own, so that no client of an earlier test adds to the counts."""
    return start_redis(keep=False)


def count_commands(fleet: Fleet, function: Callable[[], object]) -> int:
    """Return how many commands a function causes, including those in scripts."""
    fleet.client.config_resetstat()
    function()
    return sum(each["calls"] for each in fleet.client.info("commandstats").values()) - 1


def get_names(count: int) -> tuple[str, ...]:
    return ("jobs", *(f"queue-{number}" for number in range(count - 1)))


@pytest.mark.parametrize("is_standby", [False, True])
def test_a_heartbeat_costs_the_same_for_any_slots_queues_and_fleet(fleet: Fleet, is_standby):
    def measure(name: str, size: int) -> int:
        info = WorkerInfo(name, queues=get_names(size), consumer_priority=-is_standby)
        fleet.publish(f"a*{size}")
        fleet.heartbeat("worker")  # It consumes nothing while the slots fetch.
        fleet.declare(info, *[FAIR] * size)
        assert all(fleet.slot(worker=name).fetch() for _ in range(size))
        for number in range(size):
            fleet.heartbeat(f"other {number}", lease=600)
        fleet.heartbeat("worker", queues=info.queues, lease=600)
        assert len(fleet.declare(info, *[FAIR] * size).locks.standby) == size * is_standby
        return count_commands(fleet, lambda: fleet.declare(info, *[FAIR] * size))

    assert measure("small", 1) == measure("large", 200) < 16


def test_workers_that_come_and_go_do_not_make_their_equals_register_again(fleet: Fleet):
    def heartbeat(name: str, started_at: int) -> int:
        info = WorkerInfo(name, started_at=started_at, queues=("jobs",))
        return count_commands(fleet, lambda: fleet.declare(info, FAIR))

    heartbeat("oldest", 1)
    heartbeat("resident", 2)
    usual = heartbeat("resident", 2)
    heartbeat("new", 3)
    fleet.store.unregister("oldest")
    assert heartbeat("resident", 2) == usual


def test_a_standby_learns_that_the_preferred_worker_has_come_frozen_returned_and_stopped(
    fleet: Fleet,
    clock,
):
    def is_standby() -> bool:
        return bool(fleet.heartbeat("standby", queues=["jobs"]).locks.standby)

    def send_preferred(**info: bool) -> None:
        fleet.heartbeat("preferred", queues=["jobs"], consumer_priority=1, **info)

    assert not is_standby()
    send_preferred()
    assert is_standby()
    clock.advance_until(lambda: not is_standby(), limit=5)
    send_preferred()
    assert is_standby()
    send_preferred(stopping=True)
    assert not is_standby()


def test_the_interval_and_the_lease_are_as_set_unless_a_lock_depends_on_the_interval(fleet: Fleet):
    for number in range(299):
        fleet.heartbeat(f"other {number}", queues=["jobs"])
    assert fleet.heartbeat("worker").interval == 0.5
    info = WorkerInfo("worker", queues=("jobs",), lease=12, heartbeat_interval=3)
    reply = fleet.declare(info, FAIR)
    assert (reply.interval, reply.competitors) == (3, 299)
    [record] = [each for each in get_workers(fleet.store, 0) if each.id == "worker"]
    assert (
        fleet.client.zscore("strategies:workers", "worker") - round(1000 * record.last_heartbeat)
        == 12_000
    )

    reply = fleet.declare(replace(info, queues=("jobs", "ledger")), FAIR, SINGLE)
    assert (reply.interval, reply.competitors) == (0.5, 299)


@pytest.mark.parametrize(("lease", "interval"), [(2, 0.5), (12, 1), (30, 2.5), (3600, 2.5)])
def test_the_default_interval_follows_the_lease(fleet: Fleet, lease, interval):
    assert fleet.heartbeat("worker", lease=lease, heartbeat_interval=None).interval == interval


def test_a_standby_and_its_preferred_worker_beat_quickly_until_one_is_removed(fleet: Fleet, clock):
    def get_interval(name: str, priority: int) -> float:
        options = {"consumer_priority": priority, "lease": 30, "heartbeat_interval": None}
        return fleet.heartbeat(name, queues=["jobs"], **options).interval

    assert get_interval("preferred", 1) == 2.5
    assert get_interval("standby", 0) == get_interval("preferred", 1) == 0.5
    clock.advance(5)
    assert get_interval("standby", 0) == 0.5, "it has yet to recover the silent worker's jobs"
    fleet.store.unregister("preferred")
    assert get_interval("standby", 0) == 2.5


def test_a_backward_step_of_the_clock_shortens_the_leases_of_a_large_fleet(fleet: Fleet, set_clock):
    for number in range(400):
        fleet.heartbeat(f"other {number}")
    set_clock(-10)
    fleet.heartbeat("worker")
    scores = [
        score for _, score in fleet.client.zrange("strategies:workers", 0, -1, withscores=True)
    ]
    assert max(scores) - min(scores) < 30_000


def test_recovery_is_linear_in_the_jobs_and_keeps_their_order(fleet: Fleet, clock):
    def recover(count: int) -> int:
        clock.flush_redis()
        fleet.heartbeat("dead")
        tenant, slots = f"t{count}-", [fleet.slot(worker="dead") for _ in range(count)]
        fleet.publish(f"{tenant}*{count}")
        names = [slot.fetch() for slot in slots]
        stages = {slots[-1].held.tag: JobStage.FINISHED}
        fleet.client.config_resetstat()
        assert fleet.store.unregister("dead", stages=stages) == (count - 1, 0)
        reads = fleet.client.info("commandstats")["cmdstat_hgetall"]["calls"]
        fleet.heartbeat("worker")
        assert fleet.drain().split() == names[:-1]
        return reads

    assert recover(30) == recover(600) == 1


def test_all_reservations_of_a_large_worker_are_refreshed_in_batches(fleet: Fleet):
    fleet.publish("a*600")
    for _ in range(600):
        fleet.slot().start(TaskLimit("crm", LimitRule(600)))
    fleet.client.delete("strategies:running")
    corrections = list(fleet.store.refresh_reservations_in_batches("worker"))
    assert sum(corrections) == 600 > 2 * max(corrections)
    assert sum(fleet.store.prune_running_in_batches()) == 0


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_empty_queues_are_checked_in_groups_that_hide_no_job(fleet: Fleet, strategy):
    names = get_names(300)
    fleet.declare(WorkerInfo("worker", queues=names[::2]), *[FAIR] * 150)
    slot, specs = fleet.slot(" ".join(names), strategy), [QueueSpec(name) for name in names]
    assert count_commands(fleet, slot.fetch) < 40
    assert count_commands(fleet, lambda: fleet.store.promote_scheduled(names)) < 30
    assert not any(fleet.store.find_pending_work(specs, specs))

    used = [names[number] for number in (15, 16, 298, 299)]
    for name in used:
        fleet.publish(f"{name}:*1", name)
        fleet.classify(name)
    assert fleet.store.find_pending_work(specs, specs) == PendingWork(
        has_timers=False, has_unreported_jobs=False, has_jobs=True, has_unclassified_jobs=True
    )
    assert [slot.fetch() for _ in used] == [f"{name}:1" for name in used]
    slot.schedule(-1)
    assert fleet.store.find_pending_work(specs, specs).has_timers
    fleet.store.promote_scheduled(names)
    assert slot.fetch() == f"{used[-1]}:1"


def test_an_outage_between_two_rare_heartbeats_ends_no_lease(fleet: Fleet):
    def find_stale() -> list[str]:
        return list(fleet.heartbeat("rare", lease=600, heartbeat_interval=10).stale_workers)

    def expire_lease(age_ms: int) -> None:
        fleet.client.zadd(
            "strategies:workers", {"frequent": round(1000 * fleet.store.get_time()) - age_ms}
        )

    find_stale()
    fleet.client.hdel(KEYS.worker("rare"), "joined_at")  # It has been running for long.
    fleet.heartbeat("frequent", lease=2)
    expire_lease(5000)
    assert find_stale() == []
    expire_lease(10_000)
    assert find_stale() == ["frequent"]


def test_a_worker_with_rare_heartbeats_gets_time_for_one_after_a_step_of_the_clock(
    fleet: Fleet, clock
):
    def find_stale(seconds: int) -> set[str]:
        stale = set()
        for _ in range(2 * seconds):
            clock.advance(0.5)
            stale.update(fleet.heartbeat("observer", lease=5).stale_workers)
        return stale

    fleet.heartbeat("rare", lease=40, heartbeat_interval=10)
    fleet.heartbeat("observer", lease=5)
    clock.advance(600)
    assert "rare" not in find_stale(14), "the observer's lease, and one interval"
    assert "rare" in find_stale(2)


def test_a_heartbeat_asks_for_a_refresh_after_a_duration_and_after_a_new_limit(fleet: Fleet, clock):
    info = WorkerInfo("worker", queues=("jobs",))
    fleet.declare(info, FAIR)
    fleet.publish("a*1")
    fleet.slot().start(TaskLimit("crm", LimitRule(1), duration_ms=700))
    assert not fleet.declare(info, FAIR).needs_refresh
    clock.advance_until(lambda: fleet.declare(info, FAIR).needs_refresh)
    assert sum(fleet.store.refresh_reservations_in_batches("worker")) == 1

    fleet.declare(WorkerInfo("alone", queues=("elsewhere",)), FAIR)
    assert not fleet.declare(info, FAIR).needs_refresh
    fleet.declare(
        WorkerInfo("new", started_at=1, queues=("jobs",)), replace(FAIR, queue_limit=LimitRule(1))
    )
    assert fleet.declare(info, FAIR).needs_refresh


@pytest.mark.parametrize("cause", ["eta", "rate"])
def test_only_one_worker_plans_to_promote_a_job_when_it_is_due(fleet: Fleet, clock, cause):
    def plan(*workers: str) -> list[float]:
        return [round(fleet.store.promote_scheduled(["jobs"], each) or 0, -1) for each in workers]

    for worker in "abc":
        fleet.heartbeat(worker)
    fleet.publish("t*2")
    slot = fleet.slot()
    if cause == "eta":
        slot.fetch()
        slot.schedule(500)
    else:
        limit = TaskLimit("api", LimitRule(interval_ms=600))  # Less the tolerance of 100 ms.
        assert [slot.start(limit), slot.start(limit)] == ["t1", None]
    assert plan("b", "a", "c", "b") == [500, 750, 750, 500]

    fleet.client.delete(KEYS.worker("b"))  # It has exited.
    assert plan("c", "a") == [500, 750]

    fleet.publish(
        "u*1", queue="other"
    )  # A queue of its own is not left to the promoter of another.
    slot = fleet.slot("other")
    slot.fetch()
    slot.schedule(600)
    assert round(fleet.store.promote_scheduled(["jobs", "other"], "a") or 0, -1) == 600


def test_a_promoter_that_has_called_is_not_expected_to_call_for_the_next_start(fleet: Fleet, clock):
    for worker in "ab":
        fleet.heartbeat(worker)
    fleet.publish("t*30")
    slot, limit = fleet.slot(), TaskLimit("api", LimitRule(interval_ms=8))
    while slot.start(limit):
        pass
    clock.advance(fleet.store.promote_scheduled(["jobs"], "a") / 1000)
    assert fleet.store.promote_scheduled(["jobs"], "a") is None
    assert slot.start(limit)  # A slot of "b", whose fetch sets the next timer.
    assert fleet.store.promote_scheduled(["jobs"], "b") <= 8
