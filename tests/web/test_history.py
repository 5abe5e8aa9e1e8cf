"""The dashboard's time series, audit log and fair shares."""

from __future__ import annotations

import pytest

from celery_strategies.admin import collect_snapshot
from celery_strategies.web.history import AuditEntry, History, Sample
from tests.support.waiting import wait_until


@pytest.fixture
def history(tmp_path) -> History:
    return History(str(tmp_path / "history.db"))


def test_each_resolution_has_its_own_retention(history):
    for now in range(1_000_000_020, 1_000_001_221):
        minute = now // 60 - 1_000_000_020 // 60
        history.add_samples(
            now,
            [
                Sample("jobs", None, minute, 1, 1, is_total=True),
                Sample("jobs", "acme", 2, 1, 1, 0.5),
            ],
        )
    seconds = history.get_chart("jobs", "acme", 1, now)
    assert len(seconds["times"]) in range(600, 660)
    minutes = history.get_chart("jobs", None, 60, now)
    assert minutes["series"][0]["backlog"][:3] == [0, 1, 2]
    assert [(series["is_total"], series["tenant"]) for series in minutes["series"]] == [
        (True, None),
        (False, "acme"),
    ]
    assert set(minutes["series"][1]["latency"]) == {0.5}


def test_the_audit_log_records_the_user(history):
    history.add_audit_entry(AuditEntry(1, "ann", "pause", "jobs", "acme", {"until_ms": 2}))
    history.add_audit_entry(AuditEntry(2, "bob", "resume", "alerts", None, {}))
    assert [entry.user for entry in history.get_audit_log()] == ["bob", "ann"]
    assert [entry.details for entry in history.get_audit_log(queue="jobs")] == [{"until_ms": 2}]


def test_unused_fair_share_goes_to_other_tenants(app, store, send, start_worker, log):
    start_worker("jobs", slots=9, pool="threads", strategies_fair_share=True)
    send("a", "jobs", "work", 600, tenant="small")
    send(" ".join("b" * 12), "jobs", "work", 600, tenant="heavy", weight=3)
    send(" ".join("c" * 12), "jobs", "work", 600, tenant="light")
    log.wait(9)
    wait_until(
        lambda: not collect_snapshot(app, store).get_queue("jobs").unclassified,
        "all jobs are classified",
    )
    assert collect_snapshot(app, store).get_queue("jobs").fair_shares == {
        "small": 1,
        "heavy": 6,
        "light": 2,
    }
