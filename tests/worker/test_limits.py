"""Limits across several workers and queues."""

from __future__ import annotations

import itertools
import re
import time

import pytest

from tests.support.waiting import wait_until
from tests.support.worker import wait_for_remote_control

POOLS = ("prefork", "threads")


@pytest.mark.parametrize("pool", POOLS)
def test_concurrency_limit_applies_across_workers_and_queues(app, send, start_worker, log, pool):
    app.conf.strategies_limits = {"tasks": {"late": {"to": 2}}}
    for _ in range(2):
        start_worker("jobs,alerts", slots=2, pool=pool)
    for name in "abcdef":
        send(name, "jobs" if name in "ace" else "alerts", "late", 0.05)
    running, peak = set(), 0
    for entry in log.wait(12):
        name, _, done = entry.partition(" ")
        (running.discard if done else running.add)(name)
        peak = max(peak, len(running))
    assert peak == 2


@pytest.mark.parametrize("pool", POOLS)
def test_rate_limit_applies_across_workers_and_is_reached(
    app, send, start_worker, log, command, pool
):
    app.conf.strategies_limits = {"tasks": {"stamp": {"rate": "50/s"}}}
    for _ in range(2):
        start_worker("jobs,alerts", slots=2, pool=pool)
    # Build the backlog first, so that the producer's speed is not measured.
    command("pause jobs")
    command("pause alerts")
    for queue in itertools.islice(itertools.cycle(["jobs", "alerts"]), 150):
        send("a", queue, "stamp")
    command("resume jobs")
    command("resume alerts")
    times = sorted(float(entry) for entry in log.wait(150))
    # The burst is worth 0.1 s. A slot that missed its wakeup would sleep for 10 s.
    assert 2.8 < times[-1] - times[0] < 6


def test_a_queue_and_a_tenant_have_limits(app, send, start_worker, log):
    app.conf.strategies_limits = {"tenants": {"whale": {"to": 1}}, "queues": {"alerts": {"to": 2}}}
    start_worker("alerts,jobs", slots=6)
    send("w1 w2 w3", "jobs", "work", 30, tenant="whale")
    send("q1 q2 q3", "alerts", "work", 100)
    send("m1 m2", "jobs", "work", 30, tenant="minnow")
    assert sorted(log.wait(5)) == ["m1", "m2", "q1", "q2", "w1"]


def test_a_limit_changes_while_jobs_wait(app, send, start_worker, log, command):
    app.conf.strategies_limits = {"tasks": {"work": {"to": 1}}}
    wait_for_remote_control(app, start_worker("jobs", slots=4))
    send("a b c d", "jobs", "work", 100)
    wait_until(lambda: re.search("^work +1 +1 +3$", command("limits"), re.MULTILINE))
    assert len(log.wait(1)) == 1
    command("limit --name work --to 3")
    assert len(log.wait(3)) == 3
    [reply] = app.control.broadcast(
        "limit", {"name": "work", "to": 0}, reply=True, limit=1, timeout=20
    )
    assert "must be an integer of at least 1" in str(reply)
    app.control.broadcast("limit", {"queue": "jobs", "rate": "1/h"})
    wait_until(lambda: re.search("^jobs +1/h", command("limits"), re.MULTILINE))
    app.control.broadcast("limit", {"name": "work", "to": 4}, reply=True, limit=1, timeout=20)
    log.wait(4)  # The fourth job uses up the rate.
    last = app.tasks["work"].delay("e")
    assert "jobs allows the next start in 60 min" in command(f"explain {last.id}")


def test_a_retry_keeps_the_order_of_its_group(app, start_worker, log):
    app.conf.strategies_group_mode = "fifo"
    start_worker("jobs", slots=4)
    for name in ("a1", "a2", "b1"):
        headers = {"group_key": name[0]}
        app.tasks["again"].apply_async((name, 2 if name == "a1" else 0), headers=headers)
    entries = log.wait(5)
    assert [entry for entry in entries if entry[0] == "a"] == ["a1", "a1", "a1", "a2"]
    assert entries.index("b1") < entries.index("a2")


def test_throttled_job_starts_as_soon_as_capacity_is_released(app, send, start_worker, log):
    """A finishing job wakes a slot in any worker, without polling."""
    app.conf.strategies_limits = {"tasks": {"stamp": {"to": 1}}}
    for _ in range(3):
        start_worker("jobs", pool="threads")
    start = time.monotonic()
    send("a " * 100, task="stamp")
    log.wait(100)
    assert time.monotonic() - start < 10


def test_limit_is_enforced_while_threads_apply_control_commands(app, send, start_worker, log):
    app.conf.strategies_limits = {"tasks": {"late": {"to": 1}}}
    start_worker("jobs", slots=8, pool="threads")
    for number in range(100):
        send(f"job{number}", task="late")
        if number % 10 == 0:
            app.control.rate_limit("rated", "20/s")  # Makes every slot reload its task settings.
    entries = log.wait(200)
    # Each job finishes before the next one starts.
    assert [f"{entry} done" for entry in entries[::2]] == entries[1::2]
