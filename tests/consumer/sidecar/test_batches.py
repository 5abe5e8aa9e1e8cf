"""No work that a heartbeat asks for delays the next heartbeat."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest
from kombu import Connection

from celery_strategies.broker.models import QueueSpec, WorkerInfo
from celery_strategies.consumer.ipc.control_log import AddQueue
from celery_strategies.consumer.ipc.notices import NoticeWriter
from celery_strategies.consumer.ipc.shared import WorkerConfig
from celery_strategies.consumer.sidecar.context import SidecarConfig, SidecarContext
from celery_strategies.consumer.sidecar.main import Sidecar
from celery_strategies.settings import LimitRule
from tests.broker.fleet import FAIR, Fleet
from tests.support.waiting import wait_until

#: The most script calls in one turn of the sidecar's loop: one for each duty, and ten for empty priorities.
MAX_CALLS_PER_TURN = 16


@pytest.fixture
def fleet(redis):
    fleet = Fleet(redis)
    yield fleet
    fleet.close()


@pytest.fixture
def run_turn(redis):
    """Return a function that runs one turn of a sidecar for the queue ``jobs``, and checks its number of calls."""
    worker = WorkerConfig("sidecar", WorkerInfo("sidecar", pid=os.getpid()), (), 1)
    pipe = os.pipe()
    context = SidecarContext(
        SidecarConfig(worker, [Connection(redis.url)], None, 5), NoticeWriter(pipe[1])
    )
    context.control_log.broadcast(AddQueue(QueueSpec("jobs"), FAIR, 0))
    sidecar, run_script, calls = Sidecar(context), context.store.run_script, []
    context.store.run_script = lambda name, *args, **kwargs: (
        calls.append(name),
        run_script(name, *args, **kwargs),
    )[1]

    def run():
        calls.clear()
        sidecar.run_duties()
        assert len(calls) <= MAX_CALLS_PER_TURN, calls

    yield run
    context.store.close()
    for fd in (*pipe, *worker.inherited_fds):
        os.close(fd)


def test_many_tenants_are_unblocked_over_many_turns(fleet, run_turn):
    fleet.store.set_queue_options("jobs", replace(FAIR, tenant_default_limit=LimitRule(0)))
    fleet.publish(" ".join(f"t{number}-*1" for number in range(2000)))
    fleet.classify()
    index = fleet.store.keys.subqueues("jobs", 0)
    wait_until(
        lambda: fleet.fetch() == "." and fleet.client.zcount(index, "inf", "inf") == 2000,
        interval=0,
    )
    wait_until(
        lambda: run_turn() or not fleet.client.zcount(index, "inf", "inf"),
        "all are unblocked",
        interval=0,
    )


def test_a_large_worker_is_recovered_over_many_turns(fleet, run_turn):
    fleet.publish("a*600", "other")
    fleet.fetch(600, "other")
    fleet.heartbeat("worker", lease=0)
    wait_until(
        lambda: run_turn() or fleet.client.llen("other") == 600, "all are requeued", interval=0
    )


def test_hundreds_of_dead_workers_are_recovered_a_hundred_at_a_time(clock, fleet):
    """The clock is stopped. If a batch took over a second, the survivor would grant the others a new grace period."""
    fleet.heartbeat("survivor")
    for number in range(250):
        fleet.heartbeat(f"dead {number}", lease=1)
    fleet.client.zadd("strategies:workers", {f"dead {number}": 0 for number in range(250)})
    clock.advance(1)  # The grace period of a new worker.
    counts = []
    while (reply := fleet.heartbeat("survivor")).stale_workers:
        counts.append(len(reply.stale_workers))
        for worker_id in reply.stale_workers:
            fleet.store.unregister(worker_id, only_if_stale=True)
    assert counts == [100, 100, 50]
