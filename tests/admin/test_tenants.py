"""Whose jobs wait and run, and what holds for each tenant."""

from __future__ import annotations

import json

from celery_strategies.broker.keys import Limit


def test_those_with_most_jobs_come_first_and_their_rules_are_shown(command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key", weight="fair_weight", limits={"*": {"most": 7}})
    send("a b c", tenant="acme", weight=2)
    send("d e f g", tenant="zed")
    web1 = reader()
    web1.enter(web1.fetch(), Limit("crm", most=0))
    command("limit jobs acme --to 4")
    command("weight jobs zed 3")
    command("pause jobs zed")
    header, titles, *rows = command("tenants").splitlines()
    assert header == "jobs: 2 tenants"
    assert titles.split() == ["tenant", "waiting", "over", "limit", "running", "weight", "limit"]
    assert [row.split()[:6] for row in rows] == [
        ["zed", "4", "0", "0", "3", "7"],
        ["acme", "3", "1", "0", "2", "4"],
    ]
    assert rows[0].endswith("paused until somebody resumes it")

    command("limit jobs acme --reset")
    command("weight jobs zed --reset")
    found = json.loads(command("tenants jobs --json"))["jobs"]
    assert [(one["weight"], one["limit"]["most"]) for one in found] == [(1, 7), (2, 7)]


def test_of_many_tenants_the_first_are_printed(command, send, store, reader):
    store.set_queue("jobs", tenant="fair_key")
    for number in range(5):
        send("a", tenant=f"t{number}")
    assert (
        command("tenants -n 2").splitlines()[0]
        == "jobs: 0 tenants, and 5 jobs not yet sorted by tenant"
    )
    reader().fetch()
    assert command("tenants -n 2").splitlines()[-1] == "and 3 more: -n 5 prints all"


def test_without_fair_share_it_says_so(command):
    assert "the setting strategies_fair_share" in command("tenants")
