"""Tenant inheritance through retries, canvas primitives and errbacks, on real workers."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from celery import chain, chord, group

from tests.publishing.conftest import Broker
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

PROJECT = "tests.publishing.project"


@pytest.fixture(params=["strategies", "prefork"])
def project(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[Any]:
    """Start a strategies or stock worker and return the project module."""
    monkeypatch.setenv("TEST_BROKER_URL", broker.url)
    command = [sys.executable, "-m", "celery", "-A", PROJECT, "worker", "-c", "2"]
    command += ["-P", request.param]
    with subprocess.Popen(command, env=dict(os.environ)) as worker:
        from tests.publishing import project

        # Create a new app, because the previous test's connection pools are closed.
        yield importlib.reload(project)
        project.app.close()
        worker.terminate()


def test_follow_up_jobs_inherit_the_tenant(broker: Broker, project: Any) -> None:
    record = project.record
    expected = {}

    def job(label: str) -> Any:
        expected[label] = "acme"
        return record.s(label=label)

    first = record.s(label="first", tenant="acme")
    project.retry.delay("after a retry", "acme")
    project.replace.delay("in place of another", "acme")
    expected |= dict.fromkeys(("after a retry", "in place of another"), "acme")
    first.clone().apply_async(link=job("linked"))
    chain(first.clone(), job("second"), group(job("third"), job("fourth")), job("last")).delay()
    chord([first.clone(), first.clone()], job("body")).delay()
    # An invalid tenant must not cause the chord body to be lost.
    chord([first.clone(), first.clone()], project.invalid_tenant.s(label="from a body")).delay()
    expected["from a body"] = "acme"

    failing, hanging = project.fail.s(tenant="acme"), project.hang.s(tenant="acme")
    failing.clone().on_error(job("failed")).delay()
    chord([failing, first.clone()], record.s(label="never").on_error(job("chord failed"))).delay()
    # The main process publishes these errbacks, so there is no parent job to inherit from.
    hanging.clone().on_error(job("killed")).delay()
    chord([hanging], record.s(label="never").on_error(job("chord killed"))).delay()

    record.delay(label="unrelated")
    expected |= {"first": "acme", "unrelated": "no tenant"}

    def recorded() -> dict[str, str]:
        return broker.client.hgetall("recorded")

    wait_until(lambda: len(recorded()) == len(expected), "all jobs have run", timeout=60)
    assert recorded() == expected
