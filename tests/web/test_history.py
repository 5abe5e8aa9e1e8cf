"""What the page remembers, and what it says is fair."""

from __future__ import annotations

import pytest

from celery_strategies.admin.system import look
from celery_strategies.web.history import ALL, Figures, History
from celery_strategies.web.sampler import due
from tests.support.waiting import wait_until


@pytest.fixture
def history(tmp_path) -> History:
    return History(str(tmp_path / "history.db"))


def test_seconds_are_kept_for_minutes_and_minutes_for_a_day(history):
    for now in range(1_000_000_020, 1_000_001_221):
        minute = now // 60 - 1_000_000_020 // 60
        history.add(
            now, [Figures("jobs", ALL, minute, 1, 1), Figures("jobs", "acme", 2, 1, 1, 0.5)]
        )
    seconds = history.read("jobs", "acme", 1, now)
    assert len(seconds["times"]) in range(600, 660)
    minutes = history.read("jobs", ALL, 60, now)
    assert minutes["lines"][0]["waiting"][:3] == (0, 1, 2)
    assert [line["tenant"] for line in minutes["lines"]] == [ALL, "acme"]
    assert set(minutes["lines"][1]["wait"]) == {0.5}


def test_changes_are_kept_with_who_made_them(history):
    history.note(1, "ann", "pause", "jobs", "acme", {"until": 2})
    history.note(2, "bob", "resume", "alerts", "", {})
    assert [one["who"] for one in history.changes()] == ["bob", "ann"]
    assert [one["value"] for one in history.changes(queue="jobs")] == [{"until": 2}]


def test_what_a_tenant_leaves_of_its_share_is_for_the_others(app, store, send, start_worker, log):
    start_worker("jobs", slots=9, pool="threads", strategies_fair_share=True)
    send("a", "jobs", "work", 600, tenant="small")
    send(" ".join("b" * 12), "jobs", "work", 600, tenant="heavy", weight=3)
    send(" ".join("c" * 12), "jobs", "work", 600, tenant="light")
    log.wait(9)
    wait_until(lambda: not any(look(app, store).queue("jobs").new), "all jobs are sorted by tenant")
    assert due(look(app, store).queue("jobs")) == {"small": 1, "heavy": 6, "light": 2}
