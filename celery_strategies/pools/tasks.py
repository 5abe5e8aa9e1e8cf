"""A slot that runs Celery tasks."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from billiard.common import terminate_handler_fired
from billiard.einfo import ExceptionInfo
from celery.exceptions import InvalidTaskError, Retry
from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601, maybe_make_aware
from celery.worker.request import Request
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import TaskLimit
from celery_strategies.consumer.messages import MessageSlot
from celery_strategies.errors import LimitError, truncate_line
from celery_strategies.ipc.control_log import ControlCommand
from celery_strategies.ipc.table import Phase
from celery_strategies.pools.fencing import active_tokens

if TYPE_CHECKING:
    from celery_strategies.pools.runner import TaskRunner

logger = get_logger(__name__)

#: What Celery's tracer returns: whether the task failed, its result or ``ExceptionInfo``, and the run time.
TraceResult: TypeAlias = tuple[int, Any, float]
#: Celery's tracer, bound to the arguments of one job.
Trace: TypeAlias = Callable[[], TraceResult]


class TimeLimits(NamedTuple):
    """Soft and hard time limit in seconds; None for unlimited."""

    soft: float | None
    hard: float | None


class TaskSlot(MessageSlot):
    """A slot that passes each message to Celery, and runs the task when Celery submits it to the pool."""

    #: The current or last job.
    request: Request
    time_limits: TimeLimits

    def __init__(self, runner: TaskRunner, index: int) -> None:
        super().__init__(runner.context, index, runner.stores)
        self.runner = runner

    @property
    def pid(self) -> int:
        """The id that Celery passes to the pool's ``terminate_job`` for this slot's job."""
        return os.getpid()

    def apply(self, command: ControlCommand) -> None:
        """Pass a command from the main process to the task runner."""
        self.runner.apply(command)

    def on_idle(self) -> None:
        """Send buffered task events before the slot sleeps or stops."""
        self.runner.flush_events()
        super().on_idle()

    def receive(self, message: Message) -> None:
        """Pass a message to Celery's task handler. A message that cannot become a task becomes a dead letter."""
        message.accept = self.runner.accept_content
        try:
            self.runner.handle_message(message)
        except ConnectionLost:
            raise
        except LimitError as error:
            self.dead_letter(str(error))
        except Exception as error:
            logger.exception("Cannot handle a message of queue %s", self.reservation.queue)
            if not (self.job_started or self.released or self.pending_ack):
                self.dead_letter(truncate_line(repr(error)))

    def schedule_if_not_due(self, eta: str) -> bool:
        """Schedule the current message in Redis if its ISO 8601 ETA is in the future, and return whether it was.

        Raises:
            InvalidTaskError: The ETA cannot be parsed.
        """
        try:
            due: Any = maybe_iso8601(eta)
            delay = maybe_make_aware(due).timestamp() - time.time()
        except (AttributeError, TypeError, ValueError) as error:
            raise InvalidTaskError(f"invalid ETA value {eta!r}: {error}") from error
        if delay > 0:
            self.released = True
            with self.stores.acquire() as store:
                store.schedule(self.reservation.tag, math.ceil(delay * 1000))
            self.context.sidecar_wakeup.notify()  # The promoter may have to run earlier.
        return delay > 0

    def acquire_limits(self, limits: list[TaskLimit]) -> bool:
        """Acquire the current job's task limits. Return False if the job was throttled in Redis instead."""
        with self.stores.acquire() as store:
            self.released = not store.acquire_limits(self.reservation.tag, limits)
        if self.released:
            self.context.sidecar_wakeup.notify()  # The promoter may have to run earlier.
        return not self.released

    def execute(self, trace: Trace) -> TraceResult | None:
        """Call the tracer in the way of this pool. None means that the job was ended, and its request notified."""
        return trace()

    def run_task(self, request: Request, trace: Trace, time_limits: TimeLimits) -> None:
        """Record the job's start in the slot table, run the job, and report the outcome to its request."""
        self.request, self.time_limits = request, time_limits
        now = self.state.started_at = time.time()
        self.state.soft_deadline = now + (time_limits.soft or math.inf)
        self.state.hard_deadline = now + (time_limits.hard or math.inf)
        self.table.record_start(self.index, request.type)
        self.table.phases[self.index] = Phase.RUNNING
        request.on_accepted(self.pid, time.monotonic())  # Acks, unless the task has acks_late.
        self.runner.flush_events()
        self.job_started = True
        active_tokens[request.id] = self.reservation.fencing_token
        try:
            result = self.execute(trace)
        except BaseException as error:
            if terminate_handler_fired():
                raise  # A signal is ending this child. The main process settles the message.
            request.on_failure(ExceptionInfo())
            if not isinstance(error, Exception) and self.is_child_process:
                self.state.should_stop = True  # As in Celery, sys.exit() ends the task's process.
        else:
            if result is not None:
                request.on_success(result)
                if self.context.settings.group_mode and _is_retry(result):
                    self.released = True
                    with self.stores.acquire() as store:
                        store.ack(self.reservation.tag, retried=True)
        finally:
            active_tokens.pop(request.id, None)


def _is_retry(result: TraceResult) -> bool:
    """Return whether a traced task ended by publishing a retry."""
    failed, value, _ = result
    return bool(failed) and isinstance(value.exception, Retry)
