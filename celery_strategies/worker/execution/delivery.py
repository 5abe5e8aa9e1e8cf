"""The delivery of a Celery job: its start, its run through Celery's tracer, and its outcome."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import partial
from typing import Any

from billiard.einfo import ExceptionInfo
from billiard.exceptions import WorkerLostError
from celery import Celery
from celery.exceptions import Ignore, Reject, Retry, TaskPredicate
from celery.utils.log import get_logger
from celery.worker.request import Request
from celery.worker.state import task_ready

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.constants import DUE_AT_PROPERTY
from celery_strategies.broker.models import (
    BACKOFF_SINCE_PROPERTY,
    CancelReason,
    Disposal,
    FailureCause,
    LimitId,
    RequeueReason,
    Reservation,
    encode_properties,
    is_broadcast_queue,
)
from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer.delivery import Delivery
from celery_strategies.consumer.features import get_features
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.outcomes import (
    Aborted,
    BackedOff,
    Failed,
    Finished,
    Lost,
    Outcome,
    Requeued,
)
from celery_strategies.consumer.slot import Slot
from celery_strategies.errors import truncate_line
from celery_strategies.publishing.backlog_limit.runs import begin_run, end_run
from celery_strategies.publishing.parents import ParentJob, begin_function, end_function
from celery_strategies.upstream import worker as upstream
from celery_strategies.values import get_task_name
from celery_strategies.worker.execution.backoff import Backoff, get_max_backoff
from celery_strategies.worker.execution.cancellation import (
    call_after_return,
    detach_workflow,
    end_later_steps,
    end_workflow_after_success,
    find_steps,
)
from celery_strategies.worker.execution.copies import Copies
from celery_strategies.worker.execution.current import (
    call_as_current,
    get_current_delivery,
    running_deliveries,
)
from celery_strategies.worker.execution.deadlines import Deadlines
from celery_strategies.worker.execution.failures import (
    capture_exception,
    describe_failure,
    is_expected,
    record_events,
)
from celery_strategies.worker.execution.hooks import RunHooks
from celery_strategies.worker.execution.phases import Contents, Costs, Published, RunEnd, Terms
from celery_strategies.worker.execution.redaction import redact_repr
from celery_strategies.worker.execution.secrets import may_be_hidden
from celery_strategies.worker.execution.states import (
    CancelState,
    ErrorAfterSuccess,
    Progress,
    TraceResult,
)
from celery_strategies.worker.execution.status import read_status, wait_for_status

logger = get_logger(__name__)

#: Celery's tracer, bound to the arguments of one job.
type Trace = Callable[[], TraceResult]

#: The exceptions for which the request decides what becomes of a job, and not the tracer.
LEFT_TO_REQUEST = (Reject, MemoryError)

#: The job that a slot is processing. Unlike ``current_delivery``, it is also set before and after the task runs.
held_delivery: ContextVar[TaskDelivery | None] = ContextVar("held_delivery", default=None)


class TaskDelivery(Delivery):
    """One attempt at a Celery job. Each pool has a subclass, or uses this class to run the job in the slot itself."""

    progress = Progress.NOT_STARTED
    cancel_state = CancelState.NONE
    #: Both are set when Celery submits the job to its pool.
    request: Request
    contents: Contents
    #: A job that uses checkpoints has its checkpointer here.
    hooks = RunHooks()
    #: The value of :attr:`copies`, once that has been used.
    used_copies: Copies | None = None

    def __init__(self, slot: Slot, reservation: Reservation) -> None:
        super().__init__(slot, reservation)
        # Before the job starts
        self.terms = Terms()
        # While it runs
        self.deadlines = Deadlines(slot)
        self.costs = Costs()
        self.published = Published()
        # When its function ends
        self.end = RunEnd()

    def open(self) -> Outcome | None:
        """Also let the features read the message."""
        if outcome := super().open():
            return outcome
        for feature in get_features():
            feature.on_open(self)
        return None

    @property
    def copies(self) -> Copies:
        """What the job knows of its other copies. Most jobs never ask."""
        self.used_copies = self.used_copies or Copies(self)
        return self.used_copies

    @property
    def blocking_stores(self) -> StorePool:
        """The connections on which the task's own threads may call Redis."""
        return self.slot.stores

    @property
    def pid(self) -> int:
        """The id that Celery passes to the pool's ``terminate_job`` for this job."""
        return os.getpid()

    @property
    def is_broadcast_copy(self) -> bool:
        """Whether the job is this worker's copy of a broadcast job."""
        return is_broadcast_queue(self.reservation.queue)

    @property
    def is_terminated(self) -> bool:
        """Whether a remote control command has tried to end the job by force, which only some pools can do."""
        return False

    def resume(self, earlier_run_time: float, *, has_soft_timed_out: bool) -> None:
        """Make this delivery continue an earlier run of the job, within the same time limits."""
        self.terms.resumes = True
        self.earlier_run_time = earlier_run_time
        self.deadlines.has_soft_timed_out = has_soft_timed_out

    # Running the job

    def run(self, trace: Trace, flush_events: Callable[[], None]) -> None:
        """Start the job, call Celery's tracer, and report what it returns to the request."""
        if refusal := self._start():
            task_ready(self.request)
            self.settle(refusal)
            return
        flush_events()
        self.complete(trace)

    def complete(self, trace: Trace) -> None:
        """Run a job that has started, and find its outcome."""
        job = ParentJob(self.request.app, self.message.headers)
        try:
            try:
                self.progress = Progress.BEFORE_FUNCTION
                result = self.execute(partial(self._call_tracer, job, trace))
            finally:
                self.progress = Progress.ENDED
                self.hooks.on_end()
                self.deadlines.end()
        except BaseException as error:
            self._report_escaped(error)
        else:
            self._report_end(result)

    def _call_tracer(self, job: ParentJob, trace: Trace) -> TraceResult:
        """Return the tracer's result. A success stands, even if the tracer or one of its wrappers raises later."""
        try:
            return call_as_current(self, job, trace)
        except ErrorAfterSuccess as late:
            self.log_late_error(late.error)
        except Exception as error:
            if not self.end.has_succeeded or isinstance(error, LEFT_TO_REQUEST):
                raise
            self.log_late_error(error)
        return TraceResult(0, None, self.run_time)

    def _start(self) -> Outcome | None:
        """Ack the job unless it has ``acks_late``, and mark it as running. Return an outcome if it must not start."""
        request = self.request
        slot = self.slot
        state = self.slot.state
        task = request.task
        task_name = request.type
        slot.table.set_label(slot.index, f"{task_name}[{request.id}]")
        if refusal := self.confirm_start(ack=not task.acks_late):
            return refusal
        state.started_at = time.time()
        self.deadlines.start(self.earlier_run_time)
        slot.table.record_start(slot.index, task_name)
        self.mark_started()
        # Only now, because a cold shutdown first sets this flag and then cancels the jobs that are running.
        if slot.table.worker.stopping:
            self.started_at = None
            slot.set_phase(Phase.FETCHED)
            return Requeued(RequeueReason.NOT_STARTED)
        for feature in get_features():
            feature.on_start(self)
        self.start_run(self.terms.eta or 0)
        request.on_accepted(self.pid, time.monotonic())
        if self.is_acked and task.acks_late and not self.ack_early():
            # A custom request class has acked. The job has been announced, and runs.
            self.settle(Lost())
        return None

    def apply_time_limits_to_wait(self, seconds: float) -> None:
        """Raise the exception of a time limit that ends a wait for Redis, if the wait counts."""
        self.deadlines.apply_to_wait(seconds, is_in_function=self.progress is Progress.IN_FUNCTION)

    def execute(self, trace: Trace) -> TraceResult | None:
        """Call the tracer in the way of this pool. None means that the job was ended, and its request notified."""
        return trace()

    def on_call(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Handle the tracer's call of the task's function."""
        if self.context.settings.max_backlog:
            # A retry loses the job's locks, and so starts over.
            begin_run(self.request.task, keeps_checkpoints=not self.terms.locks)
        begin_function(self.request.task)
        self.hooks.on_call(args, kwargs)
        self.progress = Progress.IN_FUNCTION

    def on_return(self, error: BaseException | None, *, has_value: bool = False) -> None:
        """Handle the end of the task's function, which *has_value* if it has returned anything but None.

        Raises:
            Ignore: The job is cancelled and has not succeeded. The tracer then stores nothing, and calls no errback.
        """
        if self.progress is Progress.IN_FUNCTION:
            self.progress = Progress.AFTER_FUNCTION
        end_function()
        end_run(will_retry=self.end.has_retried or isinstance(error, Retry))
        try:
            self.hooks.on_return(error)
            self._apply_cancel(error, has_value)
        finally:
            if self.cancel_state is CancelState.JOB_CANCELLED:
                call_after_return(self.request.task, self.request.task.request)
                self.slot.state.cleaned_up_job = self.reservation.tag.fetched_at_us

    # Cancelling

    def check_cancelled(
        self, *, will_publish: bool = False, must_know: bool = False
    ) -> CancelReason | None:
        """Ask Redis whether the job is cancelled or revoked, and what its other copies have done.

        Args:
            will_publish: Whether the job is about to publish its retry, its replacement or its next steps.
            must_know: Whether a job with ``acks_late`` waits for the answer, since an outage may give it a second
                copy. Otherwise it goes on without one, as on a stock worker.
        """
        tag = self.reservation.tag
        ask = partial(read_status, self.blocking_stores, tag, self.copies.id, will_publish)
        must_wait = must_know and self.request.task.acks_late
        status = wait_for_status(ask, self.slot, self.apply_time_limits_to_wait, must_wait)
        self.copies.update(status)
        # Without an answer, a cancelled or revoked job publishes its retry, and a cancelled one its next step.
        return status.cancelled if status else None

    def mark_cancelled(self) -> None:
        """Make the job end as cancelled, whatever its function raises or returns."""
        self.cancel_state = CancelState.JOB_CANCELLED

    def publish_retry(self, publish: Callable[[], object]) -> object:
        """Call a blocking function that publishes the job's retry, unless the job is cancelled or revoked."""
        result = None
        match self.check_cancelled(will_publish=True, must_know=bool(self.contents.later_tasks)):
            case CancelReason.CANCELLED:
                self.mark_cancelled()
            case CancelReason.REVOKED:
                # Another slot would discard the retry at once, and this one could then overwrite REVOKED with RETRY.
                # The message would also need a mark to outlast a deploy.
                self.cancel_state = CancelState.RETRY_REVOKED
            case None:
                result = publish()
                self.cancel_state = CancelState.SUCCESSOR_PUBLISHED
        self.end.has_retried = True
        return result

    def on_replace(self) -> None:
        """Raise ``Ignore`` if the job is cancelled, or another copy has gone on, so that it is not replaced."""
        if self.check_cancelled(will_publish=True, must_know=True) is CancelReason.CANCELLED:
            self.mark_cancelled()
            raise Ignore("the job was cancelled")
        self.cancel_state = CancelState.SUCCESSOR_PUBLISHED
        if self.copies.is_replaced(self.request.task.request):
            raise Ignore("another copy of the job has continued its workflow")

    def _apply_cancel(self, error: BaseException | None, has_value: bool) -> None:
        """Keep a cancelled job, whose function has just ended, from failing and from starting its next steps."""
        if error is None and self.cancel_state is not CancelState.JOB_CANCELLED:
            self._stop_workflow_if_cancelled(has_value)
            return
        is_exit = is_raised_by_pool(error)
        if is_exit and not self.is_terminated:
            return
        if self.cancel_state is CancelState.NONE:
            fails_workflow = bool(self.contents.later_tasks) and not (
                is_exit or isinstance(error, TaskPredicate)
            )
            if self.check_cancelled(must_know=fails_workflow) is CancelReason.CANCELLED:
                self.mark_cancelled()
            elif fails_workflow and (request := self._get_traced_request()):
                self.copies.prepare_failure(request)
        if is_exit or self.cancel_state is not CancelState.JOB_CANCELLED:
            return
        if error is not None and not isinstance(error, TaskPredicate):
            name = f"{self.request.type}[{self.request.id}]"
            logger.warning("Task %s was cancelled, and has then raised %r", name, error)
        raise Ignore("the job was cancelled")

    def _get_traced_request(self) -> Any:
        """Return the tracer's own request, or None. Celery's ``Task.__call__`` may have pushed another."""
        return next(iter(self.request.task.request_stack.stack), None)

    def _stop_workflow_if_cancelled(self, has_value: bool) -> None:
        """Keep a job that has succeeded from starting its next steps if it is cancelled, or they have started."""
        request = self._get_traced_request()
        if request is None or not (request.chain or request.callbacks or request.chord):
            return
        if self.check_cancelled(will_publish=True, must_know=True) is CancelReason.CANCELLED:
            self.cancel_state = CancelState.NEXT_STEPS_CANCELLED
            self.end.detached_workflow = detach_workflow(request)
        else:
            self.copies.prepare_success(request, has_value)
            steps = find_steps(request.chain, request.callbacks, request.chord)
            self.end.step_ids = {options["task_id"] for options in steps}

    # Backing off

    def may_back_off(self) -> bool:
        """Return whether the job is unsettled, and has been backing off for less than its task's ``max_backoff``."""
        if self.outcome is not None:
            return False
        since = self._get_backoff_start()
        return since is None or time.time() - since < get_max_backoff(self.request.task)

    def _get_backoff_start(self) -> float | None:
        """Return the Unix time of the job's first ``Backoff`` since it last made progress, if any."""
        since = self.envelope["properties"].get(BACKOFF_SINCE_PROPERTY)
        return since if isinstance(since, float) and not self.hooks.has_progressed() else None

    # Finding the outcome. The request acks or rejects the message, and these methods add what Celery does not do.

    def _report_end(self, result: TraceResult | None) -> None:
        """Tell Celery how the job has ended. Without a result, the pool has done that already."""
        if self.used_copies:
            self.used_copies.note_result(result, self.slot)
        if self.cancel_state is CancelState.NEXT_STEPS_CANCELLED:
            with self._keeping_outcome():
                end_workflow_after_success(self.request.task.backend, self.end.detached_workflow)
        if result is None:
            if self.end.has_retried:
                self.preserve_retry_order()
            return
        self.end.reported = result.error
        if self.cancel_state is CancelState.JOB_CANCELLED:
            task_ready(self.request)
            self.report_cancellation()
        elif not self.hooks.report(result):
            self._report_result(result)
        if self.cancel_state is CancelState.RETRY_REVOKED:
            self._report_revoked_retry(result)

    def _report_result(self, result: TraceResult) -> None:
        """Pass the tracer's result to the request, which calls ``on_failure`` or ``on_retry`` if necessary."""
        request = self.request
        if not result.failed and not self.end.has_retried:
            self._notify_request(result)
            self.count_as("succeeded", request.type)
            return
        error = result.error
        if isinstance(error, Backoff) and isinstance(error, Retry) and not self.end.has_retried:
            # First, because the request acks a retried job, which would lose it if reporting raised.
            self.count_as("backoff", request.type)
            self.settle(self._build_backoff(error))
            request.on_success(result)
            return
        if is_retry := self.end.has_retried or isinstance(error, Retry):
            self.preserve_retry_order()
        self._notify_request(result)
        # Task.retry() raises such a Reject if it cannot publish, on which Celery drops the message.
        reason = vars(error).get("reason") if isinstance(error, Reject) else None
        if isinstance(reason, Exception) and (
            not upstream.REPORTS_REJECT or self.contents.disposal is Disposal.KEEP
        ):
            hide = self.contents.secrets.is_hidden
            text = truncate_line(redact_repr(request.task, reason, hide=hide))
            traceback = describe_failure(request.task, result.value, hide=hide).traceback
            cause = FailureCause.REPORTED if upstream.REPORTS_REJECT else FailureCause.ERROR
            self.settle(Aborted(f"rejected: {text}", cause, traceback))
        elif is_retry or error is None or isinstance(error, Ignore):
            self.count_as("retried" if is_retry else "ignored", request.type)
        elif is_expected(request.task, self.end.raised or error):
            self.count_as("expected", request.type)
        else:
            self.record_failure(result.value)

    def _notify_request(self, result: TraceResult) -> None:
        """Let the request ack the job, and send its event."""
        # For any other end, the tracer has stored the state, and has called the next steps or the errbacks.
        with (
            nullcontext() if isinstance(result.error, LEFT_TO_REQUEST) else self._keeping_outcome()
        ):
            self.request.on_success(result)

    @contextmanager
    def _keeping_outcome(self) -> Iterator[None]:
        """End the job as the tracer has recorded it, even if the block raises."""
        try:
            yield
        except ConnectionLost:
            raise
        except Exception as error:
            self.log_late_error(error)
            task_ready(self.request)
            self.ack()

    def log_late_error(self, error: Exception) -> None:
        """Log an error after the job's end. Failing the job for it would call its errbacks, such as a refund."""
        logger.error(
            "Task %s[%s] has ended, and keeps its outcome despite this error",
            self.request.type,
            self.request.id,
            exc_info=error,
        )

    def report_cancellation(self, reason: CancelReason = CancelReason.CANCELLED) -> None:
        """Record the job as revoked, and also the later steps of its workflow."""
        request = self.request
        end_later_steps(request.task.backend, upstream.get_context(request))
        if not upstream.is_termination_recorded(request):
            upstream.discard(request, reason.value)

    def _report_revoked_retry(self, result: TraceResult) -> None:
        """Do what a worker would do on receiving the retry. Only now can ``RETRY`` no longer overwrite ``REVOKED``."""
        # After retry(throw=False), the job may instead have continued or failed its workflow.
        if isinstance(result.error, Retry | Ignore):
            self.slot.state.stats_entry = b""  # The job counts as cancelled, and not as retried.
            end_later_steps(self.request.task.backend, upstream.get_context(self.request))
        upstream.discard(self.request, CancelReason.REVOKED.value)

    def _report_escaped(self, error: BaseException) -> None:
        """Tell the request about an exception that has escaped the tracer. Call this while handling the exception."""
        is_exit = not isinstance(error, Exception)
        is_child = self.slot.is_child_process
        is_lost = is_exit and not upstream.HANDLES_EXIT
        if is_child and (is_lost or upstream.is_terminating()):
            raise error  # This child ends. The main process settles the message.
        if is_child and is_exit:
            self.slot.state.should_stop = True  # As in Celery, sys.exit() ends the task's process.
        self.preserve_retry_order()
        info = capture_exception(WorkerLostError(repr(error))) if is_lost else ExceptionInfo()
        events = record_events(self.request)
        self.request.on_failure(info)
        if "task-retried" in events:
            self.count_as("retried", self.request.type)
        elif "task-failed" in events:
            self.record_failure(info)

    def record_failure(self, info: ExceptionInfo) -> None:
        """Count and keep a job whose request has handled a failure, unless the job was retried or requeued."""
        if self.end.has_retried:
            self.count_as("retried", self.request.type)
        elif self.is_acked:
            self.count_as("failed", self.request.type)
            hide = self.contents.secrets.is_hidden
            details = describe_failure(self.request.task, info, self.end.raised, hide=hide)
            self.settle(Failed(details, self.contents.disposal))

    def get_error_outcome(self, app: Celery, error: Exception) -> Outcome:
        """Return the outcome after Celery's own code, or the result backend, has raised."""
        has_started = self.started_at is not None
        if self.end.has_retried:
            # The retry continues the job. Keeping it would also report it as failed.
            return Finished()
        if isinstance(error, MemoryError) and has_started and not self.is_acked:
            return Requeued(RequeueReason.CRASHED)  # Celery leaves the message to be redelivered.
        prefix = "cannot record the outcome: " if has_started else ""
        owner = self.request.task if has_started else app
        text = redact_repr(owner, error, hide=may_be_hidden(self.message))
        return Aborted(prefix + truncate_line(text), FailureCause.ERROR)

    def _build_backoff(self, backoff: Backoff) -> BackedOff:
        """Return the outcome that suspends the limits which an exception names, and puts the job back."""
        task = self.request.task
        # A worker's copy of a broadcast job has a rate_limit of its own.
        own = [
            limit
            for limit in self.terms.limits
            if not (limit.per_worker and self.is_broadcast_copy)
        ]
        if backoff.limit is None:
            own = [limit for limit in own if limit.is_keyed] or own
        else:
            own = [
                limit
                for limit in own
                if backoff.limit in (limit.name, limit.name.partition("[")[0])
            ]
            if not own:
                logger.error(
                    "Task %s has no limit %s to back off. Suspending the whole task",
                    task.name,
                    backoff.limit,
                )
        envelope = self.envelope
        now = time.time()
        times = {
            BACKOFF_SINCE_PROPERTY: self._get_backoff_start() or now,
            DUE_AT_PROPERTY: round(now + backoff.delay, 3),
        }
        target = [LimitId.for_task(limit.name) for limit in own] or get_task_name(task)
        starts_over = self.hooks.starts_over() and not (self.request.expires or self.terms.expires)
        properties = encode_properties(envelope, **self.hooks.get_properties(), **times)
        return BackedOff(properties, backoff.delay, target, starts_over)

    def preserve_retry_order(self) -> None:
        """If the job is ordered, put any retry that it has published first, while the job still blocks the rest."""
        if self.reservation.sequence_id:
            self.slot.call_with_retry(lambda store: store.classify_retry(self.reservation.tag))

    def settle(self, outcome: Outcome) -> None:
        """First send the costs that Redis lacks, and call the hooks."""
        if self.outcome is None and self.costs.are_unsent:
            tag = self.reservation.tag
            costs = self.costs.real.copy()
            self.slot.call_with_retry(
                lambda store: store.settle_costs(tag, costs), has_started=True
            )
        if self.outcome is None:
            self.hooks.on_settle(outcome)
        super().settle(outcome)

    def close(self) -> None:
        """Also free the task's exception."""
        super().close()
        self.end.forget_exceptions()


def is_raised_by_pool(error: BaseException | None) -> bool:
    """Return whether a pool ends a job with this exception, such as ``GreenletExit``. It must reach that pool."""
    if type(error) is SystemExit:
        return upstream.is_terminating()  # Otherwise the task has called sys.exit().
    return not isinstance(error, Exception | None)


def find_delivery(task_id: object) -> TaskDelivery | None:
    """Return the current job if it has this id. In a thread without the job's context, search the running jobs.

    If two of those have the id, this may find the wrong one. The retry can then lose its position in an ordered queue.
    """
    for delivery in (get_current_delivery(), *reversed(running_deliveries.copy().values())):
        if isinstance(delivery, TaskDelivery) and str(delivery.request.id) == str(task_id):
            return delivery
    return None


def note_raised_exception(task_id: object, **_: object) -> None:
    """Tell a job's delivery which exception is being handled. This is a receiver of ``task_failure``."""
    if delivery := find_delivery(task_id):
        delivery.end.raised = sys.exc_info()[1]
