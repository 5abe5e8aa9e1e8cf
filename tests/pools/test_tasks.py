"""``async def`` tasks, in every pool."""

from __future__ import annotations

import time
from typing import Any

import pytest
from celery import VERSION, Celery, chord, group
from celery.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded
from celery.result import AsyncResult

from tests.support.waiting import wait_until

PROJECT = "tests.pools.project"


class Project:
    """Calls the tasks of the project by their names, and waits for results."""

    def __init__(self, app: Celery) -> None:
        self.app = app

    def send(self, name: str, *args: Any, **options: Any) -> AsyncResult:
        return self.app.send_task(f"{PROJECT}.{name}", args, **options)

    def call(self, name: str, *args: Any, **options: Any) -> Any:
        return self.send(name, *args, **options).get(timeout=10)


@pytest.fixture
def start_project(app, start_worker):
    """Start a worker of a pool, and return the project."""

    def start(pool: str, **options: Any) -> Project:
        project = Project(app)
        project.worker = start_worker("jobs", pool=pool, project=PROJECT, **options)
        return project

    return start


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent", "asyncio"])
def test_they_run_like_any_other_task(start_project, log, pool):
    project = start_project(pool)
    result = project.send("about", 3)
    said = result.get(timeout=10)
    client = said.pop("client")
    assert client.startswith("client of ")
    assert said == {
        "double": 6,
        "id": result.id,
        "current": f"{PROJECT}.about",
        "tracing": result.id,
        "same loop": True,
        "called": 9,
    }
    assert project.call("retried", 2) == 2
    assert project.call("shaky") == 2
    assert project.call("based", 1) == 2
    assert log.read().count("wrapped") == 1
    with pytest.raises(ValueError, match="wrong"):
        project.call("fails", "wrong")
    with pytest.raises(Exception, match="cancelled"):
        project.call("fails", "cancel")
    exited = project.send("fails", "exit")
    if VERSION >= (5, 7):  # Celery 5.6 cannot store this result, in stock workers either.
        with pytest.raises(Exception, match="exit"):
            exited.get(timeout=10)
    project.send("fails", "ignore")
    project.send("fails", "reject")
    signature = project.app.signature
    parts = group(signature(f"{PROJECT}.retried", (0,)) for _ in range(3))
    assert chord(parts, signature(f"{PROJECT}.blocking", (0,), immutable=True))().get(timeout=10)
    project.worker.end()
    assert log.read()[-1] == "closed"


@pytest.mark.parametrize("pool", ["prefork", "asyncio"])
def test_time_limits_cancel_them_then_give_up(start_project, log, pool):
    project = start_project(pool)
    with pytest.raises(SoftTimeLimitExceeded):
        project.call("slow", 10)
    assert log.wait(2) == ["slow begins", "slow is cancelled"]
    with pytest.raises(TimeLimitExceeded):
        project.call("stubborn")
    assert project.call("blocking", 0)


@pytest.mark.parametrize("pool", ["prefork", "asyncio"])
def test_a_revoke_ends_one_that_runs(start_project, log, pool):
    project = start_project(pool)
    result = project.send("sleep", 30)
    wait_until(lambda: result.id in str(project.app.control.inspect(timeout=0.5).active()))
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=10)
    assert project.call("blocking", 0)


def test_a_thousand_wait_at_once_beside_an_ordinary_task(start_project, app):
    project = start_project("asyncio", slots=1000)
    blocking = project.send("blocking", 2)
    signature = app.signature(f"{PROJECT}.sleep", (1,))
    start = time.monotonic()
    results = [signature.apply_async() for _ in range(1000)]
    for result in results:
        result.get(timeout=20)
    # One after the other that would take 1,000 s.
    assert time.monotonic() - start < 20
    assert blocking.get(timeout=10).startswith("Task")


def test_who_blocks_the_event_loop_is_named(start_project):
    project = start_project("asyncio")
    result = project.send("selfish", 1.5)
    named = f"selfish[{result.id}] blocks the event loop:"
    wait_until(lambda: named in project.worker.log(), "the warning")
    assert "time.sleep(seconds)" in project.worker.log()
