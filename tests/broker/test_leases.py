"""The default lease outlasts a hiccup, and is shorter where another worker waits to take over."""

from __future__ import annotations

import pytest

SINGLE_ACTIVE = {"strategies_single_active_consumer": ["jobs"]}


@pytest.mark.parametrize(
    ("settings", "other_priority", "lease", "delay"),
    [
        ({}, 0, 30, 3),
        ({"strategies_single_active_consumer": ["other"]}, 0, 30, 3),
        (SINGLE_ACTIVE, 0, 10, 1),
        ({}, -1, 10, 1),
        ({**SINGLE_ACTIVE, "strategies_lease": 30}, -1, 30, 1),
    ],
)
def test_another_job_gets_the_permit_of_a_killed_worker_after_its_lease(
    clock, make_worker, send, settings, other_priority, lease, delay
):
    limits = {"queues": {"jobs": {"to": 1}}}
    killed = make_worker(**{"strategies_lease": None, **settings}, strategies_limits=limits)
    send("a b", "jobs", "late", 600)
    killed.drain()
    other = make_worker(strategies_consumer_priority=other_priority)
    clock.advance(0.5)
    killed.run_sidecar()
    killed.die()
    other.run_for(clock, lease - 1, 0.5)
    assert not other.busy_slots
    other.run_for(clock, 1 + delay, 0.5)
    assert other.busy_slots
