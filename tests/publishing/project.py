"""Tasks that publish other tasks and record their tenants. Used by test_inheritance.py."""

from __future__ import annotations

import json
import os
import time
from typing import Any

import redis
from celery import Celery, Task, chain, chord, group

from celery_strategies import OutgoingJob

URL = os.environ["TEST_BROKER_URL"]

app = Celery("project", broker=URL, backend=URL)
app.conf.update(
    strategies_fair_share="tests.publishing.project:fair_share",
    result_chord_retry_interval=0.1,
    task_default_queue="jobs",
)


def fair_share(job: OutgoingJob) -> Any:
    """Return the ``tenant`` argument, or an invalid tenant for the ``invalid_tenant`` task."""
    if job.task.endswith("invalid_tenant"):
        return 3.5
    return job.argument("tenant")


@app.task(bind=True)
def record(self: Task, *_: Any, label: str, tenant: str | None = None) -> None:
    client = redis.Redis.from_url(URL)
    client.hset("recorded", label, (self.request.headers or {}).get("fair_key") or "no tenant")
    client.close()


@app.task
def invalid_tenant(*_: Any, label: str) -> None:
    record.delay(label=label)


@app.task(bind=True, max_retries=1)
def retry(self: Task, label: str, tenant: str) -> None:
    if not self.request.retries:
        raise self.retry(countdown=0)
    record.delay(label=label)


@app.task(bind=True)
def replace(self: Task, label: str, tenant: str) -> None:
    raise self.replace(chord([record.si(label=label)], record.si(label=f"{label}, body")))


@app.task
def fail(*_: Any, tenant: str) -> None:
    raise ValueError("intentional failure")


@app.task(time_limit=1)
def hang(tenant: str) -> None:
    time.sleep(60)


def publish_workflows() -> None:
    """Publish every kind of workflow, and print the expected tenant of each label as JSON."""
    expected = {}

    def job(label: str, tenant: str = "acme") -> Any:
        expected[label] = tenant
        return record.s(label=label)

    first = record.s(label="first", tenant="acme")
    retry.delay("after a retry", "acme")
    replace.delay("in place of another", "acme")
    expected |= dict.fromkeys(
        ("after a retry", "in place of another", "in place of another, body"), "acme"
    )
    first.clone().apply_async(link=job("linked"))
    chain(first.clone(), job("second"), group(job("third"), job("fourth")), job("last")).delay()
    chord([first.clone(), first.clone()], job("body")).delay()
    # An invalid tenant must not cause the chord body to be lost.
    chord([first.clone(), first.clone()], invalid_tenant.s(label="from a body")).delay()
    expected["from a body"] = "no tenant"

    failing, hanging = fail.s(tenant="acme"), hang.s(tenant="acme")
    failing.clone().on_error(job("failed")).delay()
    chord([failing, first.clone()], record.s(label="never").on_error(job("chord failed"))).delay()
    # The main process publishes these errbacks, so there is no parent job to inherit from.
    hanging.clone().on_error(job("killed")).delay()
    chord([hanging], record.s(label="never").on_error(job("chord killed"))).delay()

    def members() -> list[Any]:
        bolt, coil = (record.s(label=name, tenant=name) for name in ("bolt", "coil"))
        return [bolt, coil | job("after coil", "coil")]

    expected |= {"bolt": "bolt", "coil": "coil"}
    nobody = "no tenant"
    chord(iter(members()), job("mixed", nobody) | job("after mixed", nobody)).delay()
    chord(members(), group(job("mixed 1", nobody), job("mixed 2", nobody))).delay()
    chord(members(), first.clone() | job("after a body with its own tenant")).delay()
    chain(first.clone(), group(members()), job("mixed, in a chain")).delay()
    never = record.s(label="never").on_error(job("mixed failed", nobody))
    chord([fail.s(tenant="acme"), *members()], never).delay()

    record.delay(label="unrelated")
    expected |= {"first": "acme", "unrelated": "no tenant"}
    print(json.dumps(expected))
