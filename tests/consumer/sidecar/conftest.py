"""In-process workers whose sidecars and slots act only when Redis or the clock makes them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celery_strategies.broker.store.base import BaseStore
from celery_strategies.consumer import slot
from celery_strategies.consumer.ipc import dormancy
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.sidecar import main, recoverer, waker


class IdleWorker:
    """One of the workers in *fleet*. ``calls`` has the name of each script that any of them has called."""

    def __init__(self, worker, fleet, calls):
        self.worker, self.context, self.fleet, self.calls = worker, worker.context, fleet, calls
        self.sidecar = worker.create_sidecar()
        self.is_suspended = False
        fleet.append(self)
        self.sidecar._start_over()
        self.sidecar.run_duties()
        self.run()

    def run(self, turns=20):
        """Let all sidecars and the woken slots act until none has anything to do. Return their calls."""
        self.calls.clear()
        for _ in range(turns):
            for each in self.fleet:
                each.take_turn()
        return self.calls

    def kill(self):
        """End the worker without a word to Redis, which only sees its connections close."""
        self.fleet.remove(self)
        self.sidecar.context.presence.close()
        self.sidecar.waker.disconnect()

    def take_turn(self):
        for _ in range(2):  # Redis has sent all earlier replies before it answers the second ping.
            self.context.store.ping()
        self.sidecar._wait()
        self.sidecar.run_duties()
        for index in range(0 if self.is_suspended else len(self.worker.slots)):
            phase = self.context.table.phases[index]
            if phase == Phase.FINISHED or (
                phase == Phase.IDLE and self.context.slot_wakeup.drain()
            ):
                self.step(index)

    def step(self, index):
        """Call ``step()`` of the worker, which would drop the wakeups of other slots."""
        pending = sum(iter(self.context.slot_wakeup.drain, False))
        self.worker.step(index)
        self.context.slot_wakeup.notify(pending)


@pytest.fixture
def start(make_worker, clock, monkeypatch):
    """Start an :class:`IdleWorker`. The clock is stopped, so no poll hides a lost marker."""
    for module in (dormancy, slot, main, recoverer, waker):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=clock.time, sleep=None))
    monkeypatch.setattr(main, "wait_readable", lambda *_: None)
    fleet, calls, run_script = [], [], BaseStore.run_script

    def record(store, name, *arguments, **options):
        # The statistics follow the real time, and not the jobs.
        if name not in ("add_update", "read_usage", "write_usage", "find_backlogs"):
            calls.append(name)
        return run_script(store, name, *arguments, **options)

    def start(queues="jobs", slots=4, **settings):
        return IdleWorker(make_worker(queues, slots, **settings), fleet, calls)

    monkeypatch.setattr(BaseStore, "run_script", record)
    yield start
    for each in fleet:
        each.sidecar.waker.disconnect()
