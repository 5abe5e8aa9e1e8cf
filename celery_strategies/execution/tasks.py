"""A slot that runs Celery tasks."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import VERSION as CELERY_VERSION
from celery.exceptions import Ignore, InvalidTaskError, Reject, Retry
from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601, maybe_make_aware
from celery.worker.request import Request
from celery.worker.state import task_ready
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.constants import SEQUENCE_HEADER
from celery_strategies.broker.models import (
    BACKOFF_SINCE_PROPERTY,
    GENERATION_HEADER,
    Failure,
    FailureCause,
    LimitId,
    Placement,
    RequeueReason,
    TaskLimit,
    UniqueMarker,
    get_broadcast_queue,
)
from celery_strategies.broker.stats import OutcomeKind, encode_outcome
from celery_strategies.broker.store import Store
from celery_strategies.consumer.messages import MessageSlot
from celery_strategies.errors import LimitError, truncate_line
from celery_strategies.execution import upstream
from celery_strategies.execution.backoff import Backoff, get_max_backoff
from celery_strategies.execution.failures import (
    capture_exception,
    describe_failure,
    record_events,
    report_failure,
    should_keep_failed,
    unwrap_exception,
)
from celery_strategies.execution.running import get_attempt_key, running_slots
from celery_strategies.ipc.control_log import ControlCommand
from celery_strategies.ipc.table import Phase
from celery_strategies.settings import LimitRule

if TYPE_CHECKING:
    from celery_strategies.execution.runner import TaskRunner

logger = get_logger(__name__)

#: Seconds by which a job of an unknown task is postponed. The delay grows by a tenth of the time already waited.
MIN_UNKNOWN_TASK_DELAY, MAX_UNKNOWN_TASK_DELAY = 1, 30
#: Seconds after which a job for stock workers returns to its queue, and between two such returns of one slot.
STOCK_OFFER_DELAY, STOCK_OFFER_INTERVAL = 1, 0.01
#: From version 5.7 on, Celery takes the failure path for a rejected job itself.
REJECT_CAUSE = FailureCause.REPORTED if CELERY_VERSION >= (5, 7) else FailureCause.ERROR
#: From version 5.7 on, a request turns a task's SystemExit into WorkerLostError itself.
HANDLES_EXIT = CELERY_VERSION >= (5, 7)

#: The headers of a task message, or with task protocol 1 its body.
TaskFields: TypeAlias = Mapping[str, Any]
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
    #: Whether the current job has published a retry.
    has_retried = False
    #: If the current job is debounced, the task id of any later job of its key that has started.
    superseded_by: str | None = None
    #: The limits that the current job's task declares for it.
    limits: Sequence[TaskLimit] = ()
    #: The exception of the current job. Celery reports another if this one cannot be pickled.
    raised: BaseException | None = None
    #: When the current job has started, in ``time.monotonic()`` seconds.
    _started_at = 0.0
    #: Unix time in seconds.
    _last_offer_at = 0.0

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

    def report_failure(self, failure: Failure) -> bool:
        """Take Celery's failure path for a dead letter. Return True if the dead letter can be deleted."""
        return report_failure(self.runner.app, failure, self.runner.event_dispatcher)

    def receive(self, message: Message) -> None:
        """Pass a message to Celery's task handler. If that raises, keep the job: its outcome may not be recorded.

        It becomes a dead letter, except that it is acked if it has published a retry, and requeued if it has started
        and is unacked at a MemoryError. Only ConnectionLost propagates, and exceptions such as SystemExit.
        """
        message.accept = self.runner.accept_content
        self.has_retried, self.raised, self.limits = False, None, ()
        self.superseded_by = None
        try:
            self.runner.handle_message(message)
        except ConnectionLost:
            raise
        except LimitError as error:
            self.dead_letter(str(error), FailureCause.ERROR)
        except Exception as error:
            logger.exception("Cannot handle a message of queue %s", self.reservation.queue)
            if self.released:
                return
            if self.has_retried:
                self.ack()  # The retry continues the job. A dead letter would also report it as failed.
            elif isinstance(error, MemoryError) and self.job_started and not self.pending_ack:
                # Celery leaves the message unacked, to be redelivered.
                self.requeue(RequeueReason.CRASHED)
            else:
                prefix = "cannot record the outcome: " if self.job_started else ""
                self.dead_letter(prefix + truncate_line(repr(error)), FailureCause.ERROR)

    def schedule_if_not_due(self, fields: TaskFields) -> bool:
        """Schedule the current message in Redis if its ETA is in the future, and return whether it was.

        Raises:
            InvalidTaskError: The ETA cannot be parsed.
        """
        due_at = parse_time(fields, "eta")
        if due_at is None or due_at <= time.time():
            return False
        is_retry_in_sequence = (
            fields.get("retries") and fields.get(SEQUENCE_HEADER) == self.reservation.sequence_id
        )
        self.schedule(due_at, Placement.KEEP_POSITION if is_retry_in_sequence else Placement.FRONT)
        return True

    def postpone_unknown_task(self, fields: TaskFields) -> bool:
        """Leave a job whose task is unknown here to other workers. Return False once the grace period is over.

        The job is then left to the caller. Postponing also releases the queue's single active consumer lock, and a job
        with a future ETA is only scheduled.
        """
        if self.schedule_if_not_due(fields):
            return True
        if (pause := self.get_pause_limits(str(fields["task"]))) and not self.acquire_limits(pause):
            return True
        if fields["task"] in self.context.config.task_names:
            # Only this process lacks the task, as a spawned child may. The job would wait for this very worker.
            return False
        job = self.reservation.queue, str(fields.get("id")), str(fields["task"])
        grace = self.context.settings.unknown_task_grace
        waited_ms = self.call_with_retry(
            lambda store: store.track_unknown_task(*job, int(grace * 1000))
        )
        if waited_ms is None:
            return False
        if not waited_ms:
            logger.warning(
                "Task %s[%s] is not registered on this worker. Postponing the job",
                fields["task"],
                fields.get("id"),
            )
        if self.reservation.fencing_token:  # No other worker could fetch the job.
            self.call_with_retry(
                lambda store: store.release_locks(self.context.worker_id, [self.reservation.queue])
            )
        self.postpone(min(MIN_UNKNOWN_TASK_DELAY + waited_ms / 10_000, MAX_UNKNOWN_TASK_DELAY))
        return True

    def offer_to_stock_workers(self, task_name: str) -> None:
        """Return the current job to Kombu's list, later. The delay keeps many such jobs from occupying the slot.

        This worker's copy of a broadcast job is dropped instead, because stock workers have received their own.
        """
        if self._holds_broadcast_copy():
            logger.error(
                "Dropping a broadcast job of task %s, which needs a stock worker", task_name
            )
            self.ack()
            return
        self._last_offer_at = max(
            time.time() + STOCK_OFFER_DELAY, self._last_offer_at + STOCK_OFFER_INTERVAL
        )
        self.schedule(self._last_offer_at, Placement.KOMBU_LIST)

    def _holds_broadcast_copy(self) -> bool:
        """Return whether the current job is this worker's copy of a broadcast job."""
        return self.reservation.queue == get_broadcast_queue(self.context.worker_id).name

    def get_pause_limits(self, task_name: str) -> list[TaskLimit]:
        """Return the limit that holds back a task's jobs if the task may be paused, else no limit."""
        paused = self.reservation.paused_tasks
        if paused and task_name.encode(errors="replace") in paused:
            return [TaskLimit(str(LimitId.for_task_pause(task_name).name), LimitRule())]
        return []

    def acquire_limits(self, limits: list[TaskLimit]) -> bool:
        """Acquire the current job's task limits. Return False if the job was throttled in Redis instead.

        Then ``released`` is set and the sidecar is woken. The same happens if the reservation had already ended.
        """
        worker_id = self.context.worker_id
        if self._holds_broadcast_copy():
            # Every worker runs its own copy, so none may use another's share of Celery's rate_limit.
            limits = [
                limit._replace(name=f"{limit.name}[{worker_id}]") if limit.per_worker else limit
                for limit in limits
            ]
        task_id = self.envelope["headers"].get("id") or self.envelope["properties"].get(
            "correlation_id"
        )
        return self._try_start(
            lambda store: store.acquire_limits(self.reservation.tag, limits, task_id)
        )

    def admit(self, task_name: str) -> bool:
        """Acquire the current job's ``limits`` and free its unique key. Return False if it waits in Redis instead."""
        limits = [*self.get_pause_limits(task_name), *self.limits]
        marker = UniqueMarker.from_envelope(self.envelope) if "unique" in self.envelope else None
        if marker and marker.mode == "debounce":
            # A call during a run must not start before that run has ended.
            limits.append(TaskLimit(f"debounce of {task_name}[{marker.key}]", LimitRule(1)))
        # If the job waited for a limit that the task no longer has, acquiring no limits removes the old rule.
        if (limits or self.reservation.throttled_by) and not self.acquire_limits(limits):
            return False
        if not marker or marker.mode == "end":
            return True
        if not self._try_start(lambda store: store.start_unique(self.reservation.tag)):
            return False
        if marker.mode == "debounce":
            self._prepare_debounced(marker.key)
        return True

    def _prepare_debounced(self, key: str) -> None:
        """Check whether a later job of a debounce key has started, and route the job's retries to its queue."""
        headers = self.envelope["headers"]
        if isinstance(generation := headers.get(GENERATION_HEADER), int):
            self.superseded_by = self.call_with_retry(
                lambda store: store.start_generation(key, generation, str(headers.get("id")))
            )
        # The message is that of the last call, which does not know where the job was published or moved to.
        delivery_info = self.envelope["properties"]["delivery_info"]
        delivery_info.update(exchange="", routing_key=self.reservation.queue)

    def _try_start(self, operation: Callable[[Store], bool]) -> bool:
        """Run an operation that lets the job start, or else ends its reservation, and return which."""
        self.released = not self.call_with_retry(operation)
        if self.released:
            self.context.sidecar_wakeup.notify()  # The promoter may have to run earlier.
        return not self.released

    def may_back_off(self) -> bool:
        """Return whether the current job has been backing off for less than its task's ``max_backoff``."""
        since = self.envelope["properties"].get(BACKOFF_SINCE_PROPERTY)
        max_backoff = get_max_backoff(self.request.task)
        return not isinstance(since, float) or time.time() - since < max_backoff

    def _back_off(self, backoff: Backoff) -> None:
        """Suspend the limits that an exception names, and put the current job back as the first that waits for them."""
        task = self.request.task
        # A worker's copy of a broadcast job has a rate_limit of its own.
        own = [
            each for each in self.limits if not (each.per_worker and self._holds_broadcast_copy())
        ]
        if backoff.limit is None:
            own = [each for each in own if each.is_keyed] or own
        else:
            own = [
                each for each in own if backoff.limit in (each.name, each.name.partition("[")[0])
            ]
            if not own:
                logger.error(
                    "Task %s has no limit %s to back off. Suspending the whole task",
                    task.name,
                    backoff.limit,
                )
        target = [LimitId.for_task(each.name) for each in own] or task.name
        envelope = json.loads(self.reservation.message or b"")  # Typed values stay as they are.
        envelope["properties"].setdefault(BACKOFF_SINCE_PROPERTY, time.time())
        message = json.dumps(envelope).encode()
        self._record_outcome("backoff")
        tag, outcome = self.reservation.tag, self.state.outcome
        self._release(lambda store: store.back_off(tag, message, backoff.delay, target, outcome))
        self.context.sidecar_wakeup.notify()  # The promoter may have to run earlier.

    def execute(self, trace: Trace) -> TraceResult | None:
        """Call the tracer in the way of this pool. None means that the job was ended, and its request notified."""
        return trace()

    def publish_retry(self, publish: Callable[[], object]) -> object:
        """Call a blocking function that publishes the job's retry, then set ``has_retried`` and return the result."""
        result = publish()
        self.has_retried = True  # With retry(throw=False), the outcome does not show it.
        return result

    def run_task(self, request: Request, trace: Trace, time_limits: TimeLimits) -> None:
        """Ack a job unless it has ``acks_late``, run it, and report the outcome to its request.

        The job does not run if the early ack finds its reservation ended, or if the worker is stopping, which requeues
        it.
        """
        self.table.set_label(self.index, f"{request.type}[{request.id}]")
        if not request.task.acks_late and not self.ack_early():
            task_ready(request)  # The worker has lost its lease, and the job is back in its queue.
            return
        self._record_start(request, time_limits)
        # Only now, because a cold shutdown first sets this flag and then cancels the jobs that are running.
        if self.table.worker.stopping:
            self.table.phases[self.index] = Phase.FETCHED
            task_ready(request)
            self.requeue(RequeueReason.NOT_STARTED)
            return
        request.on_accepted(self.pid, time.monotonic())
        if self.pending_ack and request.task.acks_late:
            self.ack_early()  # A custom request class has acked.
        self.runner.flush_events()
        attempt = get_attempt_key(request.request_dict)
        running_slots[attempt] = self
        try:
            try:
                result = self.execute(trace)
            finally:
                self.state.soft_deadline = self.state.hard_deadline = math.inf
                running_slots.pop(attempt, None)
        except BaseException as error:
            is_exit = not isinstance(error, Exception)
            is_lost = is_exit and not HANDLES_EXIT
            if self.is_child_process and (is_lost or upstream.is_terminating()):
                raise  # This child ends. The main process settles the message.
            if self.is_child_process and is_exit:
                self.state.should_stop = True  # As in Celery, sys.exit() ends the task's process.
            self._preserve_retry_order()
            info = capture_exception(WorkerLostError(repr(error))) if is_lost else ExceptionInfo()
            self.report_lost_job(info)
        else:
            if result is not None:
                self._report_result(request, result)
            elif self.has_retried:
                self._preserve_retry_order()

    def _record_start(self, request: Request, time_limits: TimeLimits) -> None:
        """Make a request the slot's current job: set its deadlines, count its start and mark the slot as running."""
        self.request, self.time_limits = request, time_limits
        state = self.state
        self._started_at = now = time.monotonic()
        state.started_at = time.time()
        state.time_limit = time_limits.hard or math.inf
        state.soft_deadline = now + (time_limits.soft or math.inf)
        state.hard_deadline = now + state.time_limit
        self.table.record_start(self.index, request.type)
        self.table.phases[self.index] = Phase.RUNNING

    def _report_result(self, request: Request, result: TraceResult) -> None:
        """Pass the tracer's result to the request. Keep a job as a dead letter if its retry could not be published."""
        failed, value, _ = result
        error = unwrap_exception(value) if failed else None
        if isinstance(error, Backoff) and isinstance(error, Retry) and not self.has_retried:
            # First, because Celery's ack of a retried job must find the job put back, even if reporting raises.
            self._back_off(error)
            request.on_success(result)
            return
        if is_retry := self.has_retried or isinstance(error, Retry):
            self._preserve_retry_order()
        request.on_success(result)
        # Task.retry() raises such a Reject, on which Celery drops the message.
        reason = vars(error).get("reason") if isinstance(error, Reject) else None
        should_keep = REJECT_CAUSE is not FailureCause.REPORTED or should_keep_failed(request.task)
        if isinstance(reason, Exception) and not self.released and should_keep:
            traceback = describe_failure(value).traceback
            self.dead_letter(f"rejected: {truncate_line(repr(reason))}", REJECT_CAUSE, traceback)
        elif is_retry or error is None or isinstance(error, Ignore):
            self._record_outcome("retried" if is_retry else "succeeded")
        else:
            self.record_failure(value)

    def report_lost_job(self, info: ExceptionInfo) -> None:
        """Tell the request about an exception that has escaped the tracer, and keep the job if that makes it fail."""
        events = record_events(self.request)
        self.request.on_failure(info)
        if "task-retried" in events:
            self._record_outcome("retried")
        elif "task-failed" in events:
            self.record_failure(info)

    def _record_outcome(self, kind: OutcomeKind) -> None:
        """Note how the current job has ended, which its ack then counts."""
        runtime = time.monotonic() - self._started_at
        self.state.outcome = encode_outcome(kind, self.request.type, runtime)

    def record_failure(self, info: ExceptionInfo) -> None:
        """Count and keep a job whose request has handled a failure, unless the job was retried or requeued."""
        if self.has_retried:
            self._record_outcome("retried")
        elif self.pending_ack and not self.released:
            self._record_outcome("failed")
            if should_keep_failed(self.request.task):
                self.keep_failed(describe_failure(info, self.raised))

    def _preserve_retry_order(self) -> None:
        """If the job is ordered, put any retry that it has published first, while the job still blocks the rest.

        Does not check ``has_retried``: the queue's new messages are classified either way.
        """
        if self.reservation.sequence_id:
            self.call_with_retry(lambda store: store.classify_retry(self.reservation.tag))


def parse_time(fields: TaskFields, name: Literal["eta", "expires"]) -> float | None:
    """Return an ISO 8601 field of a task message as a Unix time in seconds, or None if it is not set.

    Raises:
        InvalidTaskError: The value cannot be parsed.
    """
    value = fields.get(name)
    if not value:
        return None
    try:
        moment: Any = maybe_iso8601(value)
        return maybe_make_aware(moment).timestamp()
    except (AttributeError, TypeError, ValueError) as error:
        raise InvalidTaskError(
            f"invalid {'ETA' if name == 'eta' else name} value {value!r}: {error}"
        ) from error
