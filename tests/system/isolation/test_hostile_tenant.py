"""Ordinary tenants beside a hostile one, on real workers and a small Redis."""

from __future__ import annotations

import pytest

from celery_strategies import Client, JobSelector, setup, tenant
from tests.support.waiting import wait_until

ORDINARY = [f"tenant{number}" for number in range(12)]
ATTACKS = [
    *({"cost": cost} for cost in (10**9, 10**400, -1, "many")),
    *[{"cost": 10**9, "error": "x" * 200_000}] * 12,
    *[{"error": "x" * 100_000}] * 25,
    {"error": "\ud83d\0\n<script>"},
    *[{"crashes": True}] * 2,
]


@pytest.mark.timeout(180)
@pytest.mark.parametrize("hostile", ["*", "\u516c" * 200 + "\n"], ids=["wildcard", "long"])
def test_their_jobs_all_run_and_their_failed_jobs_can_all_be_retried(
    app, start_redis, start_worker, log, tmp_path, hostile
):
    def publish(name, label, queue="jobs", **kwargs):
        with tenant(name):
            app.send_task("serve", [label], kwargs, queue=queue)

    def count(*states, **conditions):
        return len(client.list_jobs(JobSelector(states=states, **conditions), limit=None).jobs)

    app.conf.update(
        broker_url=start_redis("--maxmemory", "25mb").url,
        strategies_limits={"tenants": {"*": {"to": 1}}},
        strategies_history=60,
        strategies_max_deliveries=2,
    )
    workers = [
        start_worker("jobs,bulk", slots=2, project="tests.system.isolation.project")
        for _ in range(2)
    ]
    setup(app)
    client, bank = Client(app), tmp_path / "bank"
    for name in ORDINARY:
        publish(name, f"invoice {name}", needs=str(bank))
    wait_until(lambda: count("failed") == len(ORDINARY), "the invoices have failed")

    for number, attack in enumerate(ATTACKS):
        publish(hostile, "attack", ("jobs", "bulk")[number % 2], **attack)
    for name in ORDINARY:
        publish(name, f"mail {name}")
    for _ in range(100):
        publish(hostile, "flood")
    publish(hostile, "flood", "bulk")
    log.wait(len(ORDINARY) + 101, timeout=90)
    workers[0].wait_for_line("Dropping failed jobs")
    assert [count("succeeded", tenant=name) for name in ORDINARY] == [1] * len(ORDINARY)

    bank.touch()
    assert client.retry(JobSelector()).changed > len(ORDINARY)
    done = [entry for entry in log.wait(2 * len(ORDINARY) + 101) if entry != "flood"]
    assert sorted(done) == sorted(
        f"{kind} {name}" for kind in ("invoice", "mail") for name in ORDINARY
    )
