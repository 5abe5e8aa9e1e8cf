"""The clock of Redis's machine is set forward or back by ten minutes: nothing hangs, and nothing runs that may not."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

import pytest

from celery_strategies.broker import store
from celery_strategies.broker.keys import Limit
from tests.broker.fleet import Fleet
from tests.support.waiting import wait_until

SetClock = Callable[[int], None]
either_way = pytest.mark.parametrize("minutes", [-10, 10], ids=["back", "forward"])


@pytest.fixture
def set_clock(monkeypatch: pytest.MonkeyPatch) -> SetClock:
    """Have all scripts read another time from now on."""
    texts = dict(store.SCRIPTS)

    def set_clock(minutes: int) -> None:
        for name, text in texts.items():
            new = text.replace(
                "local time = call('TIME')",
                f"local time = call('TIME')\ntime[1] = string.format('%d', time[1] + {60 * minutes})",
            )
            assert new != text
            monkeypatch.setitem(store.SCRIPTS, name, new)
            monkeypatch.setitem(store.HASHES, name, hashlib.sha1(new.encode()).hexdigest())

    return set_clock


@either_way
def test_living_workers_stay_alive_and_dead_ones_are_found(
    fleet: Fleet, set_clock: SetClock, minutes: int
) -> None:
    beat = fleet.store.beat
    for _ in range(2):
        beat("living")
        beat("dead")
    set_clock(minutes)

    def look() -> set[str]:
        beat("living", silent=200)
        return set(beat("worker", silent=200))

    assert not look()
    found: set[str] = set()
    wait_until(lambda: found.update(look()) or "dead" in found)
    assert found == {"dead"}


@either_way
def test_a_rate_goes_on(fleet: Fleet, set_clock: SetClock, minutes: int) -> None:
    rate = Limit("api", every=400)
    fleet.publish("a*9")
    assert [fleet.slot().start(rate) for _ in range(3)] == ["a1", None, None]
    set_clock(minutes)
    fleet.store.beat("worker")
    slot = fleet.slot()

    def start() -> str | None:
        fleet.store.due(["jobs"])
        return slot.start(rate)

    started = wait_until(start, timeout=5)
    assert started.startswith("a")
    assert start() is None


@either_way
def test_a_lock_goes_on_and_never_lets_two_run(
    fleet: Fleet, set_clock: SetClock, minutes: int
) -> None:
    fleet.store.set_queue("jobs", single=True)
    fleet.publish("a*3")
    fleet.store.beat("v")
    leader, other = fleet.slot(), fleet.slot(worker="v")
    assert leader.fetch() == "a1"
    set_clock(minutes)
    assert other.fetch() is None
    leader.end()
    assert wait_until(other.fetch, timeout=5) == "a2"
