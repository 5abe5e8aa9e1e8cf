"""Slots as child processes, the default. The main process starts, watches and ends them, and settles dead ones.

Keep "prefork" in the name of this module. Celery looks for it there before it closes the pooled database connections of
Django projects; else all processes would share them.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import time
from typing import Any

from billiard import get_context
from billiard.common import clear_terminate_handler_fired, human_status, reset_signals
from billiard.einfo import ExceptionInfo
from billiard.exceptions import (
    SoftTimeLimitExceeded,
    Terminated,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.concurrency.prefork import process_destructor, process_initializer
from celery.utils.log import get_logger
from kombu.asynchronous import set_event_loop

from celery_strategies.broker.store import Where
from celery_strategies.ipc.table import NEW, RUNNING
from celery_strategies.pools import coroutines
from celery_strategies.pools.base import SlotPool
from celery_strategies.pools.requests import ChildRequests
from celery_strategies.pools.tasks import NEVER, TaskSlot

logger = get_logger(__name__)

#: Seconds that a task has to clean up after its hard time limit.
CLEAN_UP = 0.1
#: Seconds until the next child starts after one could not, at first and at most.
REST, LONGEST_REST = 1, 30


class ProcessSlot(TaskSlot):
    """A slot that is a child process."""

    def __init__(self, pool: ProcessPool, number: int) -> None:
        super().__init__(pool.runner, number)
        self.most_tasks = pool.options["maxtasksperchild"]
        self.most_memory = pool.options["max_memory_per_child"]
        self.tasks = 0

    def run_task(self, *arguments: Any) -> None:
        """Run a task, and end after it if this process has done enough."""
        super().run_task(*arguments)
        self.tasks += 1
        if self.tasks == self.most_tasks or (self.most_memory and used_memory() > self.most_memory):
            self.table.leave[self.number] = 1

    def on_soft_timeout(self, signum: int, frame: Any) -> None:
        """Raise SoftTimeLimitExceeded in the task. The signal is for one job, and may come when the next one runs."""
        table, number = self.table, self.number
        if table.phase[number] == RUNNING and table.warned[number] == table.job[number]:
            self.request.on_timeout(True, round(table.soft[number] - table.start[number], 3))
            raise SoftTimeLimitExceeded


def run_child(pool: ProcessPool, number: int) -> None:
    """Run a slot in a process of its own, until it is to leave."""
    set_event_loop(None)
    vars(pool.app.amqp).pop("Consumer", None)  # That of the main process reads nothing.
    process_initializer(pool.app, pool.hostname)
    clear_terminate_handler_fired()
    reset_signals()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    slot = ProcessSlot(pool, number)
    signal.signal(signal.SIGUSR1, slot.on_soft_timeout)
    try:
        slot.run()
    finally:
        coroutines.life.end()
        process_destructor(os.getpid(), 0)


def raised(error: Exception) -> ExceptionInfo:
    """Return what Celery's requests want to know of an error."""
    try:
        raise error
    except type(error):
        return ExceptionInfo()


def used_memory() -> int:
    """Return the most memory that this process has used, in KiB."""
    most = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return most // 1024 if sys.platform == "darwin" else most


class ProcessPool(SlotPool):
    """``strategies_pool = "prefork"``."""

    def on_start(self) -> None:
        self.hub: Any = None
        self.requests = ChildRequests(self)
        #: Signals that were sent to children, to end them.
        self.signals: dict[int, int] = {}
        self.rest = self.rests_until = 0.0
        super().on_start()

    def start_slot(self, number: int) -> Any:
        process = get_context("fork").Process(
            target=run_child, args=(self, number), name=f"Slot-{number + 1}"
        )
        process.daemon = True
        process.start()
        if self.hub is not None:
            self.hub.add_reader(process.sentinel, self.tend)
        return process

    def fill(self) -> None:
        if time.monotonic() >= self.rests_until:
            super().fill()

    def register_with_event_loop(self, hub: Any) -> None:
        """Hear of dead children at once. Celery calls this each time it connects, since its hub forgets all then."""
        self.hub = hub
        for process in self.slots.values():
            hub.add_reader(process.sentinel, self.tend)

    def tend(self) -> None:
        self.check_time_limits()
        super().tend()

    def show(self) -> None:
        self.requests.show()

    # Time limits

    def check_time_limits(self) -> None:
        """Warn tasks whose soft time limit is over, and end those whose hard one is."""
        table, now = self.shared.table, time.time()
        for number, process in self.slots.items():
            if table.phase[number] != RUNNING:
                continue
            if now > table.hard[number]:
                self.time_out(number, process)
            elif now > table.soft[number] and table.warned[number] != table.job[number]:
                table.warned[number] = table.job[number]
                os.kill(process.pid, signal.SIGUSR1)

    def time_out(self, number: int, process: Any) -> None:
        """End a task whose hard time limit is over, first so that it can clean up, then for good."""
        table = self.shared.table
        limit = round(table.hard[number] - table.start[number], 3)
        request = self.requests.get(number)
        if request is None:
            return
        if request.is_over:
            self.kill(number, process, request.job, signal.SIGKILL)
        elif self.kill(number, process, request.job, signal.SIGTERM):
            request.is_over = True
            table.hard[number] = time.time() + CLEAN_UP
            # Celery's own pool calls both, in this order.
            request.on_failure(raised(TimeLimitExceeded(limit)))
            request.on_timeout(False, limit)

    def kill(self, number: int, process: Any, job: int, signum: int) -> bool:
        """Signal a child if it still runs a job. It is stopped meanwhile, so it cannot end that job while we look."""
        if not process.is_alive():
            return False
        os.kill(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
        table = self.shared.table
        is_meant = table.phase[number] == RUNNING and table.job[number] == job
        if is_meant:
            table.hard[number] = NEVER
            self.signals[number] = signum
            os.kill(process.pid, signum)
        os.kill(process.pid, signal.SIGCONT)
        return is_meant

    def terminate_job(self, pid: int, signal: int | None = None) -> None:
        for number, process in self.slots.items():
            request = self.requests.get(number)
            if process.pid == pid and request is not None:
                self.kill(number, process, request.job, signal or 15)

    # The death of a child

    def settle(self, number: int, slot: Any) -> None:
        if self.hub is not None:
            self.hub.remove(slot.sentinel)
        super().settle(number, slot)
        if self.shared.table.phase[number] != NEW:
            self.rest = 0
        elif slot.exitcode and not self.is_closing:
            self.rest = min(2 * self.rest or REST, LONGEST_REST)
            self.rests_until = time.monotonic() + self.rest
            logger.error(
                "A child process has ended before it could run a job: %s. The next one starts in %s s. "
                "Look for an error above",
                human_status(slot.exitcode),
                self.rest,
            )
        slot.join()
        self.requests.forget(number)
        self.signals.pop(number, None)

    def fail(self, number: int, slot: Any) -> Where | None:
        """Tell the request of a task that its process is gone, and do with the message what that says.

        None: a cold shutdown has ended the task.
        """
        request = self.requests.get(number)
        if request is None:
            return "done"
        if number in self.signals and not request.is_over:
            request.on_failure(raised(Terminated(-self.signals[number])))
        elif not request.is_over:
            ended = f"Worker exited prematurely: {human_status(slot.exitcode)} Job: {request.id}."
            request.on_failure(raised(WorkerLostError(ended)))
        return request.message.channel.where or ("done" if request.acknowledged else None)

    def on_terminate(self) -> None:
        """Kill all children. Their tasks did not fail: those that are not acknowledged go back."""
        self.on_close()
        for process in self.slots.values():
            if process.is_alive():
                os.kill(process.pid, signal.SIGKILL)
            process.join()
        self.slots.clear()
        self.on_stop()

    def _get_info(self) -> dict[str, Any]:
        return {
            **super()._get_info(),
            "processes": [process.pid for process in self.slots.values()],
            "max-tasks-per-child": self.options["maxtasksperchild"] or "N/A",
            "timeouts": [limit or 0 for limit in self.time_limits],
        }
