"""``strategies_silenced_checks`` hides findings everywhere, but not that it has done so."""

from __future__ import annotations

import json
import re

import pytest

from celery_strategies.admin.diagnosis.doctor import run_checks
from tests.admin.web import conftest as web_fixtures

build_client = web_fixtures.build_client


def test_doctor_counts_the_findings_that_are_silenced(app, start_redis, command):
    app.conf.broker_url = start_redis("--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru").url
    app.conf.worker_lost_wait = 60
    assert len(json.loads(command("doctor --json", 1))) == 2
    app.conf.strategies_silenced_checks = ["eviction"]
    assert [each.check for each in run_checks(app)] == ["compatibility"]
    assert command("doctor").endswith("\n1 finding silenced by strategies_silenced_checks.\n")
    app.conf.strategies_silenced_checks = ["eviction", "compatibility", "paused"]
    assert command("doctor") == (
        "No problems found.\n2 findings silenced by strategies_silenced_checks.\n"
    )


def test_silencing_the_eviction_policy_does_not_hide_a_full_server(app, start_redis):
    app.conf.broker_url = start_redis("--maxmemory", "1", "--maxmemory-policy", "volatile-lru").url
    app.conf.strategies_silenced_checks = ["eviction"]
    assert [each.check for each in run_checks(app)] == ["memory"]


def test_status_and_the_dashboard_leave_out_silenced_findings(app, command, build_client):
    command("pause --task late")
    assert "WARN  paused" in command("status")
    assert "Resume" in build_client().read()
    app.conf.strategies_silenced_checks = ["paused"]
    assert "WARN  paused" not in command("status")
    assert "Resume" not in build_client().read()


@pytest.mark.parametrize(
    ("value", "rule"),
    [
        (["persistance"], "'persistance': each name must be one of back-off, "),
        (["settings"], "'settings': each name must be one of"),
        (["broker"], "'broker': each name must be one of"),
        ("persistence", "'persistence': must be a list"),
    ],
)
def test_a_name_that_cannot_be_silenced_is_an_error(app, command, value, rule):
    app.conf.strategies_silenced_checks = value
    assert f"strategies_silenced_checks = {rule}" in command("doctor", 1)


def test_a_starting_worker_counts_the_warnings_that_are_silenced(start_worker):
    log = start_worker(worker_lost_wait=60, strategies_silenced_checks=["persistence"]).log()
    assert re.findall(r"System check \((.*?)\)", log) == ["compatibility"]
    assert "System checks: 1 silenced" in log
