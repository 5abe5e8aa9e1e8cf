"""What ``tenants`` and ``doctor`` say about ``strategies_max_backlog``."""

from __future__ import annotations

import json

import pytest

from celery_strategies.admin.diagnosis.doctor import run_checks
from tests.publishing.backlog_limit.project import AS_RETRY


@pytest.mark.parametrize("state", ["waiting", "unclassified", "scheduled", "mixed"])
def test_tenants_marks_a_backlog_that_is_full(fill, make_worker, command, state):
    worker = make_worker("jobs,rows")
    scheduled = {"scheduled": 3, "mixed": 2}.get(state, 0)
    fill("acme", most=scheduled, countdown=3600)
    worker.drain()
    fill("acme")
    fill("acme", most=2, queue="jobs")
    fill("bolt", most=2)
    if state != "unclassified":
        worker.run_sidecar()
    [line] = [line for line in command("tenants").splitlines() if "backlog full" in line]
    assert line.startswith("acme ")
    assert line.endswith("backlog full in rows (3 jobs); 1 call refused")
    marks = {row["name"]: row["full_backlogs"] for row in json.loads(command("tenants --json"))}
    assert {name: queues for name, queues in marks.items() if queues} == {"acme": {"rows": 3}}
    assert "backlog full" not in command("tenants --queue jobs")


@pytest.mark.parametrize(
    ("setting", "options", "value"),
    [
        (None, {}, "100"),
        (None, {"countdown": 3600}, "100"),
        (5000, {}, "100"),
        ({"mail": 7}, {}, '{"mail": 7, "rows": 100}'),
        (50, AS_RETRY, None),
    ],
    ids=["unset", "scheduled", "too high", "dict", "low enough"],
)
def test_doctor_suggests_a_limit_when_a_tenant_has_filled_redis(
    app, start_redis, fill, make_worker, setting, options, value
):
    server = start_redis()
    app.conf.update(broker_url=server.url, strategies_max_backlog=setting)
    worker = make_worker("rows", strategies_lease=600)  # It sends no heartbeat during the fill.
    fill("acme", "x" * 3000, most=700, **options)
    if "countdown" in options:
        worker.drain()
    server.client.setrange("cache", 2_000_000, "x")
    server.client.config_set("maxmemory", server.client.info("memory")["used_memory"] + 200_000)
    [finding] = [each for each in run_checks(app) if "largest backlog" in each.message]
    state = " --state scheduled" if "countdown" in options else ""
    assert finding.hint == f"celery strategies jobs cancel --queue rows --tenant acme{state}"
    assert finding.config[1:] == ((f"app.conf.strategies_max_backlog = {value}",) if value else ())


def test_the_suggested_limit_takes_at_most_a_tenth_of_the_memory(
    app, start_redis, fill, make_worker
):
    server = start_redis()
    app.conf.update(broker_url=server.url, strategies_max_backlog=None)
    make_worker("rows", strategies_lease=600)
    fill("acme", "x" * 30_000, most=400)
    server.client.config_set("maxmemory", 18_000_000)
    [finding] = [each for each in run_checks(app) if "largest backlog" in each.message]
    assert finding.config[1] == "app.conf.strategies_max_backlog = 40"  # Each message takes 41 kB.
