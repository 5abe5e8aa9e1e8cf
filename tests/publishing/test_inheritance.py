"""Tenant inheritance through retries, canvas primitives and errbacks, on real workers."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.publishing.conftest import Broker
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PROJECT = "tests.publishing.project"


@pytest.fixture(params=["strategies", "prefork"])
def worker(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[None]:
    """Run a strategies or stock worker for the project."""
    monkeypatch.setenv("TEST_BROKER_URL", broker.url)
    command = [sys.executable, "-m", "celery", "-A", PROJECT, "worker", "-c", "2"]
    with subprocess.Popen([*command, "-P", request.param]) as process:
        yield
        process.terminate()


@pytest.mark.usefixtures("worker")
def test_follow_up_jobs_inherit_the_tenant(broker: Broker) -> None:
    # Use a subprocess, so that the project's tasks and pending results do not leak into other tests.
    publish = f"from {PROJECT} import publish_workflows; publish_workflows()"
    expected = json.loads(subprocess.check_output([sys.executable, "-c", publish], timeout=60))

    def recorded() -> dict[str, str]:
        return broker.client.hgetall("recorded")

    wait_until(lambda: len(recorded()) == len(expected), "all jobs have run", timeout=60)
    assert recorded() == expected
