"""Slots as child processes, the default pool. The main process starts, supervises and reaps them.

This module's name must contain "prefork". Celery's Django fixup checks for that before it closes database connection
pools, which all children would otherwise share.
"""

from __future__ import annotations

import math
import os
import resource
import signal
import sys
import time
from dataclasses import dataclass
from signal import SIGTERM
from types import FrameType

from billiard import get_context
from billiard.common import clear_terminate_handler_fired, human_status, reset_signals
from billiard.einfo import ExceptionInfo
from billiard.exceptions import (
    SoftTimeLimitExceeded,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from billiard.process import BaseProcess
from celery.concurrency.prefork import process_destructor, process_initializer
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu.asynchronous import Hub, set_event_loop

from celery_strategies.broker.models import DeliveryTag
from celery_strategies.ipc.table import Phase
from celery_strategies.pools import coroutines
from celery_strategies.pools.base import SlotPool
from celery_strategies.pools.requests import DetachedJob
from celery_strategies.pools.tasks import TaskSlot, TimeLimits, Trace

logger = get_logger(__name__)

#: Seconds between SIGTERM and SIGKILL after a hard time limit.
KILL_GRACE_PERIOD = 0.1
#: The bounds of the exponential backoff after a child has crashed at startup, in seconds.
MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF = 1, 30


class ProcessSlot(TaskSlot):
    """A slot in a child process."""

    def __init__(self, pool: ProcessPool, index: int) -> None:
        super().__init__(pool.runner, index)
        self.max_tasks: int | None = pool.options["maxtasksperchild"]
        self.max_memory_kib: int | None = pool.options["max_memory_per_child"]
        self.completed = 0

    def run_task(self, request: Request, trace: Trace, time_limits: TimeLimits) -> None:
        """Run a job, then stop the slot if the child has reached its task or memory limit."""
        super().run_task(request, trace, time_limits)
        self.completed += 1
        over_memory = self.max_memory_kib and get_peak_memory_kib() > self.max_memory_kib
        if self.completed == self.max_tasks or over_memory:
            self.state.should_stop = True

    def on_soft_timeout(self, signum: int, frame: FrameType | None) -> None:
        """Raise SoftTimeLimitExceeded in the running job, unless the signal was meant for an earlier job."""
        is_running = self.table.phases[self.index] == Phase.RUNNING
        if is_running and self.state.soft_timeout_job == self.state.job:
            self.request.on_timeout(True, self.time_limits.soft)
            raise SoftTimeLimitExceeded


def run_child(pool: ProcessPool, index: int) -> None:
    """Initialize a forked child as Celery does, and run its slot until the slot stops."""
    set_event_loop(None)
    # Tasks that create a consumer need a real one, not the main process's QueueDeclarer.
    vars(pool.app.amqp).pop("Consumer", None)
    process_initializer(pool.app, pool.context.info.name)
    clear_terminate_handler_fired()
    reset_signals()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    slot = ProcessSlot(pool, index)
    signal.signal(signal.SIGUSR1, slot.on_soft_timeout)
    try:
        slot.run()
    finally:
        coroutines.event_loop.stop()
        process_destructor(os.getpid(), 0)


def capture_exception(error: Exception) -> ExceptionInfo:
    """Return an exception with a traceback, in the form that ``Request.on_failure`` expects."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


def get_peak_memory_kib() -> int:
    """Return the peak resident memory of this process."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak // 1024 if sys.platform == "darwin" else peak


@dataclass
class Child:
    """The main process's record of a child."""

    process: BaseProcess
    #: The last job for which the main process has built a request, and its delivery tag.
    job: DetachedJob | None = None
    job_tag: DeliveryTag | None = None
    #: The signal with which the main process has tried to end the child's job.
    sent_signal: int | None = None

    def is_alive(self) -> bool:
        """Return whether the process is running."""
        return self.process.is_alive()


class ProcessPool(SlotPool[Child]):
    """The pool for ``strategies_pool = "prefork"``."""

    hub: Hub | None = None
    _restart_backoff = 0.0
    _restart_at = 0.0

    def start_slot(self, index: int) -> Child:
        """Fork a child that runs the slot with this index."""
        process = get_context("fork").Process(
            target=run_child, args=(self, index), name=f"Slot-{index + 1}"
        )
        process.daemon = True
        process.start()
        if self.hub is not None:
            self.hub.add_reader(process.sentinel, self.supervise)
        return Child(process)

    def start_missing_slots(self) -> None:
        """Fork children up to the target size, except during the backoff after a crash at startup."""
        if time.monotonic() >= self._restart_at:
            super().start_missing_slots()

    def register_with_event_loop(self, hub: Hub) -> None:
        """Supervise as soon as a child exits. Celery calls this after each reconnect, which resets the hub."""
        self.hub = hub
        for child in self.slots.values():
            hub.add_reader(child.process.sentinel, self.supervise)

    def supervise(self) -> None:
        """Enforce time limits, and reap and replace children that have exited."""
        self.enforce_time_limits()
        super().supervise()

    # Running jobs

    def get_running_job(self, index: int) -> DetachedJob | None:
        """Return the job that a child is running; None if there is none, or Redis no longer has the message."""
        child, state = self.slots[index], self.table.slots[index]
        tag = DeliveryTag(self.context.worker_id, index, state.job)
        if self.table.phases[index] != Phase.RUNNING:
            return None
        if child.job_tag != tag:
            envelope, acked = self.context.store.get_reserved_message(tag)
            if envelope is None:
                return None
            envelope["properties"]["delivery_tag"] = tag.encode()
            job = DetachedJob(self.app, self.context.info.name, envelope, self.event_dispatcher)
            job.request.time_start = state.started_at
            job.request.worker_pid = child.process.pid
            job.request.acknowledged = acked
            child.job, child.job_tag = job, tag
        return child.job

    def sync_worker_state(self) -> None:
        """Copy the children's running jobs and counters to ``celery.worker.state``, which remote control reads."""
        jobs = filter(None, map(self.get_running_job, list(self.slots)))
        active = {job.request.id: job.request for job in jobs}
        worker_state.requests.clear()
        worker_state.requests.update(active)
        for requests in (worker_state.active_requests, worker_state.reserved_requests):
            requests.clear()
            requests.update(active.values())
        totals = {name: count for name, count in self.table.get_start_counts().items() if count}
        worker_state.total_count.clear()
        worker_state.total_count.update(totals)
        worker_state.all_total_count[0] = sum(totals.values())

    def enforce_time_limits(self) -> None:
        """Signal the children whose job has passed its soft or hard time limit."""
        now = time.time()
        for index, child in self.slots.items():
            state = self.table.slots[index]
            if self.table.phases[index] != Phase.RUNNING:
                continue
            if now > state.hard_deadline:
                self._on_hard_timeout(index)
            elif now > state.soft_deadline and state.soft_timeout_job != state.job:
                state.soft_timeout_job = state.job
                os.kill(child.process.pid, signal.SIGUSR1)

    def _on_hard_timeout(self, index: int) -> None:
        """Fail a job and send SIGTERM to its child. On the second call, after the grace period, send SIGKILL."""
        state = self.table.slots[index]
        limit = round(state.hard_deadline - state.started_at, 3)
        job = self.get_running_job(index)
        if job is None:
            return
        if job.timed_out:
            self._signal_job(index, signal.SIGKILL)
        elif self._signal_job(index, SIGTERM):
            job.timed_out = True
            state.hard_deadline = time.time() + KILL_GRACE_PERIOD
            # Celery's own pool calls both, in this order.
            job.request.on_failure(capture_exception(TimeLimitExceeded(limit)))
            job.request.on_timeout(False, limit)

    def _signal_job(self, index: int, signum: int) -> bool:
        """Signal a child if it is still running the job from :meth:`get_running_job`, and return whether it was."""
        child, state = self.slots[index], self.table.slots[index]
        if not child.is_alive():
            return False
        pid = child.process.pid
        # Suspend the child, so that it cannot move on to the next job between the check and the signal.
        os.kill(pid, signal.SIGSTOP)
        os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        current = DeliveryTag(self.context.worker_id, index, state.job)
        is_same_job = self.table.phases[index] == Phase.RUNNING and current == child.job_tag
        if is_same_job:
            state.hard_deadline = math.inf
            child.sent_signal = signum
            os.kill(pid, signum)
        os.kill(pid, signal.SIGCONT)
        return is_same_job

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Send a signal, SIGTERM by default, to the child with this pid if it is running a job."""
        for index, child in self.slots.items():
            if child.process.pid == pid and self.get_running_job(index):
                self._signal_job(index, signal or SIGTERM)

    # Exited children

    def reap(self, index: int) -> None:
        """Settle an exited child's message and join the process. Back off if the child crashed at startup."""
        child = self.slots[index]
        if self.hub is not None:
            self.hub.remove(child.process.sentinel)
        super().reap(index)
        if self.table.phases[index] != Phase.STARTING:
            self._restart_backoff = 0
        elif child.process.exitcode and not self.table.worker.stopping:
            backoff = min(2 * self._restart_backoff or MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF)
            self._restart_backoff, self._restart_at = backoff, time.monotonic() + backoff
            logger.error(
                "A child process exited during startup: %s. The next one starts in %s s. See the error above",
                human_status(child.process.exitcode),
                backoff,
            )
        child.process.join()
        if child.job is not None:
            worker_state.task_ready(child.job.request)

    def on_job_lost(self, tag: DeliveryTag) -> None:
        """Report a child's death to its job's request, then ack or requeue the message as the request decides.

        A job that a cold shutdown has cancelled gets neither. Unregistering the worker requeues that job.
        """
        child, job = self.slots[tag.slot], self.get_running_job(tag.slot)
        if job is not None and not job.timed_out:
            if child.sent_signal:
                error = Terminated(-child.sent_signal)
            else:
                status = human_status(child.process.exitcode)
                error = WorkerLostError(
                    f"Worker exited prematurely: {status} Job: {job.request.id}."
                )
            job.request.on_failure(capture_exception(error))
        if job is not None and job.should_requeue:
            super().on_job_lost(tag)
        elif job is None or job.request.acknowledged:
            self.context.store.ack(tag)

    def on_terminate(self) -> None:
        """Kill all children (cold shutdown). Their unacked jobs are requeued, and do not count as failed."""
        self.on_close()
        for child in self.slots.values():
            if child.is_alive():
                os.kill(child.process.pid, signal.SIGKILL)
            child.process.join()
        self.slots.clear()
        self.on_stop()

    @property
    def info(self) -> dict[str, object]:
        """The ``pool`` section of ``inspect stats``."""
        return {
            **super().info,
            "processes": [child.process.pid for child in self.slots.values()],
            "max-tasks-per-child": self.options["maxtasksperchild"] or "N/A",
            "timeouts": [limit or 0 for limit in self.time_limits],
        }
