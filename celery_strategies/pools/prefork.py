"""Slots as child processes, the default pool. The main process starts, supervises and reaps them.

This module's name must contain "prefork". Celery's Django fixup checks for that before it closes database connection
pools, which all children would otherwise share.
"""

from __future__ import annotations

import json
import os
import resource
import signal
import sys
import threading
import time
from contextlib import suppress
from io import FileIO
from signal import SIGTERM
from types import FrameType

from billiard import get_context
from billiard.common import clear_terminate_handler_fired, human_status, reset_signals
from billiard.exceptions import (
    SoftTimeLimitExceeded,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.concurrency.prefork import process_destructor, process_initializer
from celery.utils.log import get_logger
from celery.worker import state as worker_state
from celery.worker.request import Request
from kombu.asynchronous import Hub, set_event_loop

from celery_strategies.broker.models import DeliveryTag, FailureCause
from celery_strategies.errors import truncate_line
from celery_strategies.ipc.files import create_anonymous_file
from celery_strategies.ipc.table import Phase
from celery_strategies.pools import coroutines
from celery_strategies.pools.base import SlotPool
from celery_strategies.pools.child import Child
from celery_strategies.pools.failures import capture_exception
from celery_strategies.pools.requests import DetachedJob
from celery_strategies.pools.tasks import TaskSlot, TimeLimits, Trace, TraceResult

logger = get_logger(__name__)

#: The bounds of the exponential backoff after a child has crashed at startup, in seconds.
MIN_RESTART_BACKOFF, MAX_RESTART_BACKOFF = 1, 30


class ProcessSlot(TaskSlot):
    """A slot in a child process."""

    def __init__(self, pool: ProcessPool, index: int, message_fd: int) -> None:
        super().__init__(pool.runner, index)
        self.max_tasks: int | None = pool.options["maxtasksperchild"]
        self.max_memory_kib: int | None = pool.options["max_memory_per_child"]
        self.message_fd = message_fd
        self.completed = 0
        self._is_tracing = False

    def run_task(self, request: Request, trace: Trace, time_limits: TimeLimits) -> None:
        """Run a job, then stop the slot if the child has reached its task or memory limit."""
        # The main process reads this copy to supervise the job, so that it does not depend on Redis.
        self.state.message_size = os.pwrite(self.message_fd, self.reservation.message or b"", 0)
        super().run_task(request, trace, time_limits)
        self.completed += 1
        over_memory = self.max_memory_kib and get_peak_memory_kib() > self.max_memory_kib
        if self.completed == self.max_tasks or over_memory:
            self.state.should_stop = True

    def execute(self, trace: Trace) -> TraceResult:
        """Call the tracer, which ``revoke(terminate=True, signal="SIGUSR1")`` may interrupt."""
        try:
            self._is_tracing = True
            return trace()
        finally:
            self._is_tracing = False

    def on_soft_timeout(self, signum: int, frame: FrameType | None) -> None:
        """Raise SoftTimeLimitExceeded in the running job, unless the signal was meant for an earlier job."""
        is_overdue = self.state.soft_deadline <= time.monotonic()
        if (is_overdue or self._is_tracing) and self.state.soft_timeout_job == self.state.job:
            if is_overdue:
                self.request.on_timeout(True, self.time_limits.soft)
            raise SoftTimeLimitExceeded


def run_child(pool: ProcessPool, index: int, message_fd: int) -> None:
    """Initialize a forked child as Celery does, and run its slot until the slot stops."""
    set_event_loop(None)
    # Tasks that create a consumer need a real one, not the main process's QueueDeclarer.
    vars(pool.app.amqp).pop("Consumer", None)
    process_initializer(pool.app, pool.context.info.name)
    clear_terminate_handler_fired()
    reset_signals()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    slot = ProcessSlot(pool, index, message_fd)
    signal.signal(signal.SIGUSR1, slot.on_soft_timeout)
    try:
        slot.run()
    finally:
        coroutines.event_loop.stop()
        process_destructor(os.getpid(), 0)


def get_peak_memory_kib() -> int:
    """Return the peak resident memory of this process."""
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak // 1024 if sys.platform == "darwin" else peak


class ProcessPool(SlotPool[Child]):
    """The pool for ``strategies_pool = "prefork"``."""

    hub: Hub | None = None
    _restart_backoff = 0.0
    _restart_at = 0.0

    def on_start(self) -> None:
        """Start the children, and a thread for time limits, which no call to Redis or to user code can delay."""
        #: The sentinels that the event loop polls.
        self._sentinels: set[FileIO] = set()
        super().on_start()
        self.context.run_in_background(self.enforce_time_limits, "Time limits")

    def start_slot(self, index: int) -> Child:
        """Fork a child that runs the slot with this index."""
        message_fd = create_anonymous_file()
        process = get_context("fork").Process(
            target=run_child, args=(self, index, message_fd), name=f"Slot-{index + 1}"
        )
        process.daemon = True
        try:
            process.start()
        except OSError:
            os.close(message_fd)
            raise
        child = Child(process, self.table, index, message_fd)
        # The hub is not thread-safe. Periodic supervision notices the exit of a child that the watchdog has forked.
        if self.hub is not None and threading.get_ident() == self._hub_thread:
            self._watch_exit(self.hub, child)
        return child

    def start_missing_slots(self) -> None:
        """Fork children up to the target size, except during the backoff after a crash at startup."""
        if time.monotonic() >= self._restart_at:
            super().start_missing_slots()

    def register_with_event_loop(self, hub: Hub) -> None:
        """Supervise as soon as a child exits. Celery calls this after each reconnect, which resets the hub."""
        self.hub, self._hub_thread = hub, threading.get_ident()
        for sentinel in list(self._sentinels):
            self._unwatch_exit(hub, sentinel)
        for child in list(self.slots.values()):
            self._watch_exit(hub, child)

    def _watch_exit(self, hub: Hub, child: Child) -> None:
        """Make the event loop call :meth:`supervise` when a child exits."""

        def on_readable(sentinel: FileIO) -> None:
            if (
                not child.is_alive()
            ):  # The sentinel becomes readable a moment before the process can be reaped.
                self._unwatch_exit(hub, sentinel)
                self.supervise()

        if sentinel := child.open_sentinel():
            self._sentinels.add(sentinel)
            hub.add_reader(sentinel, on_readable, sentinel)

    def _unwatch_exit(self, hub: Hub, sentinel: FileIO) -> None:
        """Remove a sentinel from the event loop and close it. Closing the hub may already have done both."""
        self._sentinels.remove(sentinel)
        if not sentinel.closed:
            hub.remove(sentinel)
            sentinel.close()

    # Running jobs

    def get_running_job(self, child: Child) -> DetachedJob | None:
        """Return the job that a child is running, or was running when it died."""
        job_id = child.state.job
        if child.job_id != job_id and (message := child.read_message(job_id)):
            envelope = json.loads(message)
            envelope["headers"] = envelope.get("headers") or {}
            envelope["properties"]["delivery_tag"] = DeliveryTag(
                self.context.worker_id, child.index, job_id
            ).encode()
            job = DetachedJob(self.app, self.context.info.name, envelope, self.event_dispatcher)
            job.request.time_start = child.state.started_at
            job.request.worker_pid = child.process.pid
            job.request.acknowledged = not job.request.task.acks_late
            child.job, child.job_id = job, job_id
        return child.job if child.is_running(child.job_id) else None

    def sync_worker_state(self) -> None:
        """Copy the children's running jobs and counters to ``celery.worker.state``, which remote control reads."""
        jobs = filter(None, map(self.get_running_job, list(self.slots.values())))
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
        for child in list(self.slots.values()):
            # Starting a process makes billiard reap any child that has exited, at any moment.
            with suppress(ProcessLookupError, ChildProcessError):
                child.enforce_time_limits()

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        """Send a signal, SIGTERM by default, to a child if it still runs the job that Celery last saw it run."""
        for child in list(self.slots.values()):
            if child.process.pid == pid:
                child.signal_job(child.job_id, signal or SIGTERM)

    # Exited children

    def report_exit(self, index: int) -> None:
        """Report a child's death to the request of the job that it was running, once."""
        child = self.slots[index]
        if child.exit_reported:
            return
        child.exit_reported = True
        try:
            if job := self.get_running_job(child):
                self._fail_request(child, job.request)
        except Exception as error:  # From the result backend, or from user code.
            logger.exception("Cannot record the failure of a job whose child process has exited")
            child.report_error = error

    def _fail_request(self, child: Child, request: Request) -> None:
        """Tell a request why its child has died: a time limit, a signal from the main process, or a crash."""
        if (limit := child.exceeded_time_limit) is not None:
            # Celery's own pool calls both, in this order.
            request.on_failure(capture_exception(TimeLimitExceeded(limit)))
            request.on_timeout(False, limit)
        elif signum := child.sent_signal.get(child.job_id):
            # Until the main thread has announced a cancellation, Celery would take this for a revoke.
            if not self._was_cancelled(child, request):
                request.on_failure(capture_exception(Terminated(-signum)))
        else:
            status = human_status(child.process.exitcode)
            request.on_failure(
                capture_exception(
                    WorkerLostError(f"Worker exited prematurely: {status} Job: {request.id}.")
                )
            )

    def reap(self, index: int) -> None:
        """Settle an exited child's message and join the process. Back off if the child crashed at startup."""
        child = self.slots[index]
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
        child.close()
        if child.job is not None:
            worker_state.task_ready(child.job.request)

    def on_job_lost(self, tag: DeliveryTag) -> None:
        """Ack or requeue the job of a dead child as its request has decided. Keep the job if nothing was recorded."""
        child, store = self.slots[tag.slot], self.context.store
        job = child.job if child.job_id == tag.fetched_at_us else None
        if job is not None and job.should_requeue:
            super().on_job_lost(tag)
        elif job is None or child.report_error:
            reason = f"worker lost, and cannot record the outcome: {truncate_line(repr(child.report_error))}"
            store.dead_letter(tag, reason, FailureCause.WORKER_LOST, started=True)
        elif self._was_cancelled(child, job.request):
            pass  # Unregistering the worker settles all such jobs, in their order.
        elif not job.request.acknowledged:
            super().on_job_lost(tag)
        else:
            if getattr(job.request.task, "retry_on_worker_lost", False):
                store.classify_retry(tag)
            store.ack(tag)

    def _was_cancelled(self, child: Child, request: Request) -> bool:
        """Return whether a cold shutdown has ended a child's job, for which Celery records no failure."""
        was_signalled = child.job_id in child.sent_signal and child.exceeded_time_limit is None
        is_cold = was_signalled or worker_state.should_terminate
        return bool(
            self.table.worker.stopping and is_cold and request.id not in worker_state.revoked
        )

    def on_terminate(self) -> None:
        """Kill all children (cold shutdown). Their unacked jobs are requeued, and do not count as failed."""
        self.on_close()
        children, self.slots = self.slots, {}
        for child in children.values():
            child.send_signal(signal.SIGKILL)
            child.close()
        self.finish_shutdown()

    @property
    def info(self) -> dict[str, object]:
        """The ``pool`` section of ``inspect stats``."""
        return {
            **super().info,
            "processes": [child.process.pid for child in list(self.slots.values())],
            "max-tasks-per-child": self.options["maxtasksperchild"] or "N/A",
            "timeouts": [limit or 0 for limit in self.time_limits],
        }
