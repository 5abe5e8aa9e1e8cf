"""Scaling, remote control and the start of processes neither end a worker nor harm its jobs."""

from __future__ import annotations

from functools import partial

import pytest


@pytest.fixture
def start(start_worker):
    return partial(start_worker, project="tests.faults.supervision_project")


def test_a_green_worker_with_an_autoscaler_survives_an_outage(broker, start, send, log):
    start("jobs", "--autoscale=3,1", pool="gevent")
    send("job", "jobs", "late", 6)
    log.wait(1)
    broker.stop()
    assert log.wait(2) == ["job", "job done"]


def test_the_autoscaler_reaches_a_maximum_far_above_its_minimum(start, send, log):
    send("job " * 300, "jobs", "work", 100)
    start("jobs", "--autoscale=300,1", pool="gevent")
    log.wait(300)
