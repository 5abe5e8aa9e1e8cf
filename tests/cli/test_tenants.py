"""The ``tenants`` command."""

from __future__ import annotations

import json
import re

from celery_strategies.broker.models import QueueOptions, TaskLimit
from celery_strategies.settings import LimitRule


def test_tenants_are_sorted_by_backlog_and_show_their_overrides(command, send, store, fake_worker):
    store.set_queue_options(
        "jobs",
        QueueOptions(
            tenant_header="fair_key", weight_header="fair_weight", tenant_default_limit=LimitRule(7)
        ),
    )
    send("a b c", tenant="acme", weight=2)
    send("d e f g", tenant="zed")
    web1 = fake_worker()
    web1.acquire(web1.fetch(), TaskLimit("crm", LimitRule(0)))
    command("limit jobs acme --to 4")
    command("weight jobs zed 3")
    command("pause jobs zed")
    header, titles, *rows = command("tenants").splitlines()
    assert header == "jobs: 2 tenants"
    assert titles.split() == [
        "tenant",
        "waiting",
        "throttled",
        "paused",
        "running",
        "latency",
        "weight",
        "limit",
    ]
    assert [re.sub(r" (-|[\d.]+ s) ", " ", row).split()[:7] for row in rows] == [
        ["zed", "0", "0", "4", "0", "3", "7"],
        ["acme", "2", "1", "0", "0", "2", "4"],
    ]
    assert rows[0].endswith("paused indefinitely")

    command("limit jobs acme --reset")
    command("weight jobs zed --reset")
    found = json.loads(command("tenants jobs --json"))["jobs"]
    assert [(tenant["weight"], tenant["limit"]["concurrency"]) for tenant in found] == [
        (1, 7),
        (2, 7),
    ]


def test_the_table_is_truncated_to_max_rows(command, send, store, fake_worker):
    store.set_queue_options("jobs", QueueOptions(tenant_header="fair_key"))
    for number in range(5):
        send("a", tenant=f"t{number}")
    assert (
        command("tenants -n 2").splitlines()[0]
        == "jobs: 0 tenants, and 5 jobs not yet classified by tenant"
    )
    fake_worker().fetch()
    assert command("tenants -n 2").splitlines()[-1] == "and 3 more: -n 5 prints all"


def test_a_hint_is_printed_without_fair_share(command):
    assert "the setting strategies_fair_share" in command("tenants")
