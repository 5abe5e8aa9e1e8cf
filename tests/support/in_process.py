"""The package's in-process worker, with jobs that can be suspended and with faults.

Each job runs in a greenlet. A task that calls :func:`tests.support.waiting.sleep` therefore keeps its slot busy until
the test calls :meth:`InProcessWorker.finish`.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from celery import Celery
from celery.worker import state
from celery.worker.request import Request
from greenlet import GreenletExit, getcurrent, greenlet

from celery_strategies.testing import in_process
from celery_strategies.testing.clock import Clock
from celery_strategies.worker.execution.delivery import TaskDelivery, Trace
from celery_strategies.worker.execution.states import TraceResult
from celery_strategies.worker.pools.threads import CancellableDelivery
from tests.support.waiting import suspend_job


class TerminableDelivery(CancellableDelivery):
    """A job that ends with its greenlet, as in the gevent pool."""

    def cancel(self) -> None:
        """Leave the job to :meth:`InProcessWorker.control`, which ends it after the command."""

    def execute(self, trace: Trace) -> TraceResult | None:
        try:
            return trace()
        except GreenletExit:
            return None


class InProcessWorker(in_process.InProcessWorker):
    """A worker whose slots can run jobs at the same time."""

    def __init__(
        self, app: Celery, queues: Sequence[str] = (), slots: int = 1, can_terminate: bool = False
    ) -> None:
        self._jobs: dict[int, greenlet] = {}
        self._terminated_slots: set[int] = set()
        super().__init__(app, queues, slots, TerminableDelivery if can_terminate else TaskDelivery)
        if can_terminate:
            self._consumer.pool.terminate_job = self._terminate_job

    @property
    def requests(self) -> dict[int, Request]:
        """The requests of the sleeping jobs, by slot."""
        return {slot: self.slots[slot].delivery.request for slot in self._jobs}

    def _terminate_job(self, pid: int, signum: int) -> None:
        for slot in self._jobs:
            if (delivery := self.slots[slot].delivery).pid == pid:
                delivery.cancelled_by = "revoke"
                self._terminated_slots.add(slot)

    def control(self, command: str, **arguments: object) -> Any:
        """Also end the jobs that the command has terminated."""
        reply = super().control(command, **arguments)
        while self._terminated_slots:
            slot = self._terminated_slots.pop()
            self._jobs.pop(slot).throw()
            self.ack(slot)
        return reply

    def ack(self, slot: int = 0) -> None:
        """Let an idle slot ack its previous job, without fetching another."""
        self.slots[slot].slot.fetch((), "priority")

    @property
    def busy_slots(self) -> list[int]:
        """The slots whose jobs are sleeping."""
        return sorted(self._jobs)

    def step(self, slot: int = 0) -> bool:
        """Let an idle slot fetch once, which acks its previous job. Return whether it found something to do."""
        assert slot not in self._jobs, f"slot {slot} is busy"

        def consume_one() -> bool:
            suspend_job.set(lambda: getcurrent().parent.switch(True))
            return self.slots[slot].consume_one()

        self.context.slot_wakeup.drain(4096)  # Otherwise the sidecar takes the slots for stuck.
        self._jobs[slot] = greenlet(consume_one)
        return self._resume(slot)

    def finish(self, slot: int = 0) -> None:
        """End the sleep of a slot's job, and let the job run until it ends or sleeps again."""
        self._resume(slot)

    def _resume(self, slot: int) -> bool:
        try:
            with self.tracing():
                return bool(self._jobs[slot].switch())
        finally:
            if self._jobs[slot].dead:
                del self._jobs[slot]

    def drain(self) -> None:
        """Run the sidecar and the idle slots in turn, until nothing is left to do at the current time."""
        self.run_sidecar()
        self._run_slots()
        self.run_sidecar()
        while self._run_slots():
            self.run_sidecar()

    def run_for(self, clock: Clock, seconds: float, interval: float = 1) -> None:
        """Drain now and after each *interval* of the clock. Redis takes a long gap in heartbeats for its own outage."""
        self.drain()
        for passed in range(math.ceil(seconds / interval)):
            clock.advance(min(interval, seconds - passed * interval))
            self.drain()

    def _run_slots(self) -> bool:
        """Let the idle slots take turns until none finds anything to do. Return whether any did."""
        rounds = 0
        while sum(self.step(slot) for slot in range(len(self.slots)) if slot not in self._jobs):
            rounds += 1
        return rounds > 0

    def stop(self) -> None:
        """Shut down warmly: finish the running jobs, ack them and unregister."""
        while self._jobs:
            self.finish(self.busy_slots[0])
        self.context.set_queues({})
        self._run_slots()
        self.context.close()
        self._forget_revokes()

    def die(self) -> None:
        """Vanish without a word to Redis, as when the container is killed. Running jobs stay reserved."""
        self._sidecar_context.presence.close()
        for request in self.requests.values():
            state.task_ready(request)
        self.slots = []
        self._forget_revokes()

    def close(self) -> None:
        """Release the worker's resources, and undo its changes to the app. Close several in reverse order."""
        while self._jobs:  # Garbage collection would otherwise end these jobs during another test.
            self.finish(self.busy_slots[0])
        super().close()
