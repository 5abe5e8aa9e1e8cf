"""The copies of the usage that Redis keeps: which of them answer for a range, and that the file stays bounded."""

from __future__ import annotations

from dataclasses import replace

import pytest

from celery_strategies.admin.checks.crowding import Crowding, Waiter
from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.broker.usage.models import Usage, UsageByTenant
from celery_strategies.web import usage_history
from celery_strategies.web.history import History
from celery_strategies.web.usage_history import LEVELS, UsageHistory, add_up_queues

MIDNIGHT, HOUR, DAY = 20_000 * 86_400, 3600, 86_400


@pytest.fixture
def history(tmp_path) -> History:
    return History(str(tmp_path / "history.db"))


@pytest.fixture
def usage(history) -> UsageHistory:
    return UsageHistory(history)


def copy(usage: UsageHistory, now: int, slots: float = 1) -> None:
    """Copy what Redis has if acme has held some slots since midnight."""
    for level in LEVELS:
        first = max(MIDNIGHT, (now - level.in_redis) // level.length * level.length)
        spans = [
            (start, min(now, start + level.length)) for start in range(first, now, level.length)
        ]
        parts = [
            UsageByTenant(1000 * start, 1000 * end, {"acme": Usage(slots * (end - start))})
            for start, end in spans
        ]
        usage.add_usage(level, now, {"jobs": parts})


def get_seconds(usage: UsageHistory, start: int, end: int, resolution: int = 60) -> float:
    return add_up_queues(usage.get_intervals(start, end, resolution))["jobs"].total.slot_seconds


@pytest.mark.parametrize("resolution", [5, 60, 600, 3600, 10_800])
def test_a_late_start_an_outage_and_a_second_process_count_each_second_once(
    usage, history, resolution
):
    for seconds in (5 * HOUR + 7, 5 * HOUR + 200, 9 * HOUR + 1234, 9 * HOUR + 1300):
        now = MIDNIGHT + seconds
        copy(usage, now)
        copy(UsageHistory(history), now)
        assert get_seconds(usage, MIDNIGHT, now + 3, resolution) == seconds


def test_a_range_is_answered_by_the_finest_intervals_that_were_copied(usage):
    for now in range(MIDNIGHT + 3 * HOUR, MIDNIGHT + 4 * HOUR, 240):
        copy(usage, now)
    for hours, seconds in ((0, HOUR), (2, 600), (3, 120)):
        start = MIDNIGHT + hours * HOUR + 660
        assert get_seconds(usage, start, start + 120) == seconds


def test_what_redis_has_lost_stays_in_the_file(usage):
    copy(usage, MIDNIGHT + 100)
    copy(usage, MIDNIGHT + 101, slots=0.01)
    assert get_seconds(usage, MIDNIGHT, MIDNIGHT + 102) == 100


def test_a_copy_keeps_every_figure(usage):
    figures = Usage(2.5, failures=1)
    figures.add_start(0.25)
    part = UsageByTenant(
        1000 * MIDNIGHT, 1000 * MIDNIGHT + 9, {"a": figures, None: Usage(1)}, Usage(3)
    )
    usage.add_usage(LEVELS[-1], MIDNIGHT + 1, {"jobs": [part]})
    assert add_up_queues(usage.get_intervals(MIDNIGHT, MIDNIGHT + 2, 60)) == {"jobs": part}


def test_an_incident_has_the_finding_of_its_worst_moment(usage, app, store):
    snapshot = collect_snapshot(app, store)
    for seconds, wait in ((0, 3), (10, 178), (20, 4), (HOUR, 5)):
        crowding = Crowding("acme", "jobs", 3, 4, [Waiter("bolt", "jobs", wait)], None)
        usage.add_snapshot(replace(snapshot, now_ms=1000 * (MIDNIGHT + seconds)), [crowding])
    [incident] = usage.get_incidents(MIDNIGHT, MIDNIGHT + DAY)
    assert (incident.first, incident.last) == (MIDNIGHT, MIDNIGHT + HOUR)
    assert incident.message.endswith("bolt has waited 3 min")
    assert usage.get_incidents(MIDNIGHT + 60, MIDNIGHT + HOUR) == []


def test_the_file_keeps_only_the_latest_tenants_and_nothing_for_ever(
    usage, history, app, store, send_for_tenants, monkeypatch
):
    monkeypatch.setattr(usage_history, "MAX_SEEN", 3)
    monkeypatch.setattr(usage_history, "MAX_INCIDENTS", 2)
    idle = collect_snapshot(app, store)
    copy(usage, MIDNIGHT + 1)
    for number in range(1, 6):
        store.purge("jobs", [0])
        send_for_tenants({f"Ünï{number}": 1})
        snapshot = replace(collect_snapshot(app, store), now_ms=1000 * (MIDNIGHT + 60 * number))
        usage.add_snapshot(
            snapshot, [Crowding(f"t{number}", "jobs", 3, 4, [Waiter("b", "jobs", 3)], None)]
        )
    assert [name for _, name in usage.search_tenants("ünï")] == ["Ünï5", "Ünï4", "Ünï3"]
    with history.open_transaction() as database:
        assert database.execute("SELECT tenant FROM incidents ORDER BY last").fetchall() == [
            ("t4",),
            ("t5",),
        ]
    usage.add_snapshot(replace(idle, now_ms=1000 * (MIDNIGHT + 31 * DAY)), [])
    with history.open_transaction() as database:
        for table in ("copies", "usage", "seen", "incidents"):
            assert database.execute(f"SELECT * FROM {table}").fetchall() == []


def test_a_tenant_keeps_its_colour_until_another_needs_it(usage):
    assert usage.assign_colors(["a", "b"], 3, 1) == {"a": 0, "b": 1}
    assert usage.assign_colors(["c", "b"], 3, 2) == {"b": 1, "c": 2}
    assert usage.assign_colors(["d", "a"], 3, 3) == {"a": 0, "d": 1}
