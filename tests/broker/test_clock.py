"""A ten-minute step of the Redis clock, in either direction, neither stalls jobs nor breaks a limit."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from celery_strategies.broker.models import QueueOptions, TaskLimit
from celery_strategies.settings import LimitRule
from tests.broker.fleet import Fleet

SetClock = Callable[[int], None]
either_way = pytest.mark.parametrize("minutes", [-10, 10], ids=["back", "forward"])


@either_way
def test_living_workers_stay_alive_and_dead_ones_are_found(
    fleet: Fleet, clock, set_clock: SetClock, minutes: int
) -> None:
    for _ in range(2):
        fleet.heartbeat("living", lease=60)
        fleet.heartbeat("dead", lease=2)
    set_clock(minutes)

    def find_stale() -> set[str]:
        fleet.heartbeat("living", lease=60)
        return set(fleet.heartbeat("worker", lease=2).stale_workers)

    assert not find_stale()
    found: set[str] = set()
    clock.advance_until(lambda: found.update(find_stale()) or "dead" in found)
    assert found == {"dead"}


@either_way
def test_a_rate_limit_keeps_working(fleet: Fleet, clock, set_clock: SetClock, minutes: int) -> None:
    rate = TaskLimit("api", LimitRule(interval_ms=400))
    fleet.publish("a*9")
    assert [fleet.slot().start(rate) for _ in range(3)] == ["a1", None, None]
    set_clock(minutes)
    fleet.heartbeat("worker", queues=["jobs"])
    slot = fleet.slot()

    def start() -> str | None:
        fleet.store.promote_scheduled(["jobs"])
        return slot.start(rate)

    started = clock.advance_until(start, limit=5)
    assert started.startswith("a")
    assert start() is None


@either_way
def test_a_lock_is_handed_over_and_never_lets_two_jobs_run(
    fleet: Fleet, clock, set_clock: SetClock, minutes: int
) -> None:
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*3")
    fleet.heartbeat("v")
    leader, other = fleet.slot(), fleet.slot(worker="v")
    assert leader.fetch() == "a1"
    set_clock(minutes)
    assert other.fetch() is None
    leader.ack()
    assert clock.advance_until(other.fetch, limit=5) == "a2"


@pytest.mark.parametrize("keep_position", [False, True], ids=["eta", "retry in a sequence"])
def test_a_backward_step_strands_no_scheduled_job(
    fleet: Fleet, clock, set_clock: SetClock, keep_position: bool
) -> None:
    fleet.store.set_queue_options("jobs", QueueOptions(single_active=True))
    fleet.publish("a*1")
    slot = fleet.slot()
    slot.fetch()
    slot.schedule(200, keep_position)
    set_clock(-10)
    fleet.heartbeat("worker", queues=["jobs"])
    clock.advance_until(lambda: fleet.store.promote_scheduled(["jobs"]) is None)
    assert slot.fetch() == "a1"
