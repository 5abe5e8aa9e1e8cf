"""Pass fetched jobs through Celery's own task handler, strategies and requests.

:class:`TaskConsumer` runs the fetch loop for one slot. Celery's code expects a consumer and a pool, and
:class:`TaskRunner` is both, for all slots of one process. Control goes back and forth like this::

    TaskConsumer._process_delivery
      Celery's task handler          finds the task
        TaskRunner._admit            verifies the body, and applies the gates of admission.py
          Task.Strategy              builds the request, and sends task_received
            TaskRunner.apply_async
              TaskDelivery.run       acks early
                Celery's tracer      runs the task, and stores its result
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from types import MethodType, SimpleNamespace
from typing import Any, cast

from celery import Celery, Task
from celery.events.dispatcher import EventDispatcher
from celery.exceptions import TaskRevokedError
from celery.utils.functional import noop
from celery.utils.log import get_logger
from celery.worker import state
from celery.worker.consumer import Consumer
from celery.worker.request import Request
from kombu.asynchronous.timer import Entry
from kombu.common import QoS
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import REDIS_ERRORS, ConnectionLost
from celery_strategies.broker.models import (
    CancelledJob,
    Disposal,
    FailureCause,
    PendingReport,
    Placement,
    RecordState,
    Reservation,
    TaskLimit,
)
from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer.context import SlotContext
from celery_strategies.consumer.delivery import get_delivery
from celery_strategies.consumer.features import get_features
from celery_strategies.consumer.ipc.control_log import (
    ControlCommand,
    RevokeStamps,
    RevokeTasks,
    SetEvents,
    UpdateTask,
)
from celery_strategies.consumer.mixin import StrategyConsumerMixin
from celery_strategies.consumer.outcomes import Aborted, Discarded, Scheduled
from celery_strategies.consumer.slot import RETRY_DELAY, Slot
from celery_strategies.errors import LimitError
from celery_strategies.publishing.limits import get_job_limits, has_limits
from celery_strategies.upstream import worker as upstream
from celery_strategies.values import get_task_name
from celery_strategies.worker.execution import coroutines
from celery_strategies.worker.execution.admission import (
    GATES,
    UNKNOWN_TASK_GATES,
    Call,
    LimitFunction,
    admit,
    schedule_undecoded,
)
from celery_strategies.worker.execution.cancellation import report_job
from celery_strategies.worker.execution.copies import Copies
from celery_strategies.worker.execution.deadlines import TimeLimits
from celery_strategies.worker.execution.delivery import TaskDelivery, held_delivery
from celery_strategies.worker.execution.events import SlotEventDispatcher
from celery_strategies.worker.execution.failures import get_private_tasks
from celery_strategies.worker.execution.forks import reset_signals_in_forks
from celery_strategies.worker.execution.message_checks import MessageChecker
from celery_strategies.worker.execution.phases import Contents
from celery_strategies.worker.execution.requests import (
    clear_expiry,
    get_task_fields,
    omit_dependents,
    verify_body,
)
from celery_strategies.worker.execution.secrets import may_be_hidden
from celery_strategies.worker.execution.states import TraceResult
from celery_strategies.worker.execution.tasks import has_custom_strategy, observe_task

logger = get_logger(__name__)

#: Seconds between two calls of ``Slot.check_while_idle``.
MAX_IDLE_WAIT = 10
#: Seconds after which a job for stock workers returns to its queue.
STOCK_OFFER_DELAY = 1
#: Seconds between two such returns of one process.
STOCK_OFFER_INTERVAL = 0.01

#: What Celery calls a task's strategy: the function that turns a message into a request and submits it.
type MessageHandler = Callable[..., object]


class TaskConsumer(StrategyConsumerMixin):
    """The fetch loop of one slot of a Celery worker.

    Args:
        runner: The task runner of this process.
        slot: The slot to run.
        create_delivery: A subclass of ``TaskDelivery`` that runs a job in the way of the slot's pool.
    """

    def __init__(
        self,
        runner: TaskRunner,
        slot: Slot,
        create_delivery: Callable[[Slot, Reservation], TaskDelivery] = TaskDelivery,
    ) -> None:
        self.runner = runner
        self.slot = self._slot = slot
        self._create_delivery = create_delivery
        #: The job that the slot is processing, if any. Its class depends on the pool.
        self.delivery: Any = None
        #: What the slot's last job may yet have to tell its other copies.
        self._last_copies: Copies | None = None

    def is_alive(self) -> bool:
        """Return whether the slot may still fetch."""
        return not self.should_stop

    def run(self, _tokens: int = 1, **options: object) -> None:
        """Process jobs until the slot must stop. The last one is not acked yet."""
        try:
            while not self.should_stop:
                try:
                    for _ in self.consume(safety_interval=MAX_IDLE_WAIT):
                        pass
                except REDIS_ERRORS as error:
                    self.slot.on_redis_error(error)
                    self.slot.sleep(RETRY_DELAY)
        finally:
            self._should_stop = True
            # Wake the next idle slot so that it also sees the shutdown flag.
            self.slot.context.slot_wakeup.notify()

    def consume_one(self) -> bool:
        """Also tell any further copy of the last job what that has done, if its ack does not reach Redis."""
        try:
            return super().consume_one()
        except REDIS_ERRORS:
            if self._last_copies and self.slot.pending_ack:
                self._last_copies.send_marks(self.slot)
            raise

    def consumer_context(self, **options: Any) -> Any:
        """Do nothing. Celery's main process declares the queues, and passes them on through the control log."""
        return nullcontext()

    def _process_delivery(self, delivery: TaskDelivery) -> None:
        """Pass a job to Celery's task handler. If that raises before the job's end is recorded, keep the job."""
        token = held_delivery.set(delivery)
        self.delivery = delivery
        delivery.message.accept = self.runner.accept_content
        try:
            self.runner.handle_message(delivery.message)
        except ConnectionLost:
            raise
        except Exception as error:
            if delivery.end.is_recorded:
                delivery.log_late_error(error)
            else:
                logger.exception("Cannot handle a message of queue %s", delivery.reservation.queue)
                delivery.settle(delivery.get_error_outcome(self.runner.app, error))
        finally:
            self.delivery = None
            self._last_copies = delivery.used_copies
            held_delivery.reset(token)

    def _apply_command(self, command: ControlCommand) -> None:
        self.runner.apply(command)

    def _report_job(self, job: PendingReport | CancelledJob) -> Disposal:
        runner = self.runner
        disposal = report_job(runner.app, job, runner.event_dispatcher, runner.hostname)
        runner.flush_events()
        return disposal

    def _on_slot_idle(self) -> None:
        self.runner.flush_events()


class ImmediateTimer:
    """The consumer's timer. Jobs wait for their ETA in Redis, so a job that reaches the timer is due."""

    def call_at(
        self, eta: float, function: Callable[..., object], args: Sequence[object], priority: int = 0
    ) -> Entry:
        """Call *function* now. Celery keeps the entry on the request, so the entry must not refer to it."""
        function(*args)
        return Entry(noop)


class TaskRunner(Consumer):
    """Act as Celery's consumer and pool for the slots of one process.

    Args:
        app: The Celery app.
        context: The state shared by the worker's slots.
        stores: The connections of this process.
        time_limits: The worker's default time limits.
    """

    def __init__(
        self, app: Celery, context: SlotContext, stores: StorePool, time_limits: TimeLimits
    ) -> None:
        """Set the attributes that Celery reads from a consumer, and build a handler for every task of the app."""
        # Consumer.__init__ is skipped, because it builds the blueprint that connects and consumes.
        self.app = app
        self.context = context
        self.stores = stores
        self.time_limits = time_limits
        self.accept_content = prepare_accept_content(app.conf.accept_content)
        self.hostname = context.info.name
        self.pool = self
        self.hub = None
        self.connection_errors = (ConnectionLost,)
        self.timer = ImmediateTimer()
        # Slots do not prefetch, and a count of 0 never changes.
        self.qos = QoS(lambda **_: None, 0)
        self.controller = SimpleNamespace(state=state)  # Where Celery finds the revoked tasks.
        self.on_task_message: set[Callable[[Request], object]] = set()
        self.event_dispatcher: EventDispatcher | None = None
        self.disable_rate_limits = True  # Redis enforces rate limits, for all workers together.
        self.task_buckets: dict[str, None] = {}
        upstream.disable_prefetch_restore(self)
        reset_signals_in_forks()
        self._gates = list(GATES)
        for feature in get_features():
            self._gates.extend(feature.get_gates())
        self._message_checker = MessageChecker(app, context)
        #: Unix time in seconds.
        self._last_offer_at = 0.0
        self._rebuild_lock = threading.Lock()
        self.rebuild_handlers()

    @classmethod
    def extending(cls, consumer_class: type[Consumer]) -> type[TaskRunner]:
        """Return a runner class that calls the message hooks of an app's ``worker_consumer``."""
        return cls if consumer_class is Consumer else type(cls.__name__, (cls, consumer_class), {})

    def rebuild_handlers(self) -> None:
        """Rebuild the message handlers, which cache task options. Other threads use the old ones until this is done."""
        with self._rebuild_lock:
            # The registry is copied, because pool_restart may be importing tasks in another thread.
            tasks = self.app.tasks.copy()
            self._private_tasks = get_private_tasks(self.app)
            self.strategies = {name: self._build_handler(task) for name, task in tasks.items()}
            self.handle_message = self.create_task_handler()

    def _build_handler(self, task: Task) -> MessageHandler:
        """Return a task's handler. A custom Strategy is not called, because it would expect a real consumer.

        Any other task is also changed: it gets its wrappers and its tracer.
        """
        if has_custom_strategy(task):
            return partial(self._offer_to_stock_workers, get_task_name(task))
        coroutines.wrap_async_task(task)
        observe_task(task)
        upstream.install_tracer(task, self.app, self.hostname)
        celery_strategy = task.start_strategy(self.app, self)
        return partial(self._admit, task, self._build_limit_function(task), celery_strategy)

    def _admit(
        self,
        task: Task,
        get_limits: LimitFunction | None,
        celery_strategy: MessageHandler,
        message: Message,
        *rest: object,
    ) -> None:
        """Pass a job to Celery's strategy if its body is verified and it passes all gates. Otherwise settle it."""
        delivery = get_task_delivery(message)
        if schedule := schedule_undecoded(delivery):
            delivery.settle(schedule)
            return
        verify_body(message)
        fields = get_task_fields(message)
        self._message_checker.check(delivery.reservation.queue, message, fields)
        outcome = admit(delivery, Call(get_task_name(task), fields, get_limits, task), self._gates)
        # Celery's strategy discards an expired or revoked job itself, and records why.
        if outcome and not isinstance(outcome, Discarded):
            delivery.settle(outcome)
            return
        if isinstance(outcome, Discarded):
            delivery.discard_as = outcome
        elif state.revoked_stamps and not delivery.terms.run_instead:
            delivery.discard_as = Discarded(RecordState.CANCELLED)
        if delivery.terms.resumes:
            # The job has started in time. Its request must not expire, but its retries inherit the expiry.
            delivery.terms.expires = fields.get("expires")
            clear_expiry(message)
        celery_strategy(message, *rest)
        if fields.get("eta") and (not outcome or delivery.terms.run_instead):
            # Celery registers the request as scheduled after the timer call, by which time the job has run.
            state.requests.pop(fields["id"], None)

    def _offer_to_stock_workers(self, task_name: str, message: Message, *_: object) -> None:
        """Return a job to Kombu's list, later. The delay keeps many such jobs from occupying the slots."""
        delivery = get_task_delivery(message)
        if delivery.is_broadcast_copy:  # Stock workers have received their own copies.
            logger.error(
                "Dropping a broadcast job of task %s, which needs a stock worker", task_name
            )
            delivery.settle(Discarded())
            return
        self._last_offer_at = due_at = max(
            time.time() + STOCK_OFFER_DELAY, self._last_offer_at + STOCK_OFFER_INTERVAL
        )
        delivery.settle(Scheduled(due_at, Placement.KOMBU_LIST))

    def _build_limit_function(self, task: Task) -> LimitFunction | None:
        """Return the function that gives the limits of a task's jobs, or None if the task has no limits."""
        configured = self.context.settings.limits
        if not has_limits(task, configured):
            return None
        limit_error = self.context.config.placement.limit_errors.get(task.name)

        def get_limits(
            args: Sequence[object], kwargs: Mapping[str, object], tenant: str | None
        ) -> list[TaskLimit]:
            limits = get_job_limits(task, configured, args, kwargs, tenant)
            if limit_error and not all(limit.per_worker for limit in limits):
                raise LimitError(limit_error)
            return limits

        return get_limits

    def apply(self, command: ControlCommand) -> None:
        """Apply a remote control command, which the main process has received, to this process."""
        match command:
            case RevokeTasks():
                state.revoked.update(command.task_ids)
            case RevokeStamps():
                state.revoked_stamps.update(command.stamps)
            case UpdateTask() if command.name in self.app.tasks:
                vars(self.app.tasks[command.name]).update(command._asdict())
                self.rebuild_handlers()
            case SetEvents():
                self.event_dispatcher = self._events.dispatcher if command.enabled else None
                self.rebuild_handlers()

    # Events

    @cached_property
    def _events(self) -> SlotEventDispatcher:
        """The process's event dispatcher. Created once, because running jobs keep it while events are toggled."""
        return SlotEventDispatcher(self.app, self.context, self.stores)

    def flush_events(self) -> None:
        """Send buffered task events."""
        if self.event_dispatcher:
            self._events.flush()

    # Celery's consumer interface

    def call_soon(self, function: Callable[..., object], *args: object, **kwargs: object) -> None:
        """Call *function* now, since a slot has no event loop to defer it to."""
        function(*args, **kwargs)

    call_soon_ack = call_soon

    def on_decode_error(self, message: Message, exc: Exception) -> None:
        """Keep an undecodable message as failed. Celery would ack it."""
        keep_if_rejected(message, f"cannot be decoded: {_describe_error(message, exc)}")
        message.reject()

    def on_unknown_message(self, body: object, message: Message) -> None:
        """Let Celery reject a message that names no task, and keep it as failed."""
        keep_if_rejected(message, "not a task message")
        super().on_unknown_message(body, message)

    def on_unknown_task(self, body: object, message: Message, exc: Exception) -> None:
        """Postpone the job of an unregistered task. After the grace period, let Celery reject it, and keep it."""
        delivery = get_task_delivery(message)
        # The body is not verified yet, because perhaps only the workers that know the task can decode it.
        fields = message.headers if "task" in message.headers else message.payload
        if outcome := admit(delivery, Call(str(fields["task"]), fields), UNKNOWN_TASK_GATES):
            delivery.settle(outcome)
            return
        try:
            verify_body(message)
        except (ContentDisallowed, DecodeError) as error:
            self.on_decode_error(message, error)
        else:
            keep_if_rejected(message, f"unknown task {exc}", FailureCause.NOT_REGISTERED)
            # The report of the failed job calls its errbacks. After 5.7.0, Celery would call them too.
            super().on_unknown_task(omit_dependents(message.payload), message, exc)

    def on_invalid_task(self, body: object, message: Message, exc: Exception) -> None:
        """Let Celery reject a malformed task message, and keep it as failed."""
        keep_if_rejected(message, f"invalid task message: {_describe_error(message, exc)}")
        super().on_invalid_task(body, message, exc)

    def on_task_request(self, request: Request) -> None:
        """Run a request now, unless it is revoked."""
        try:
            request.execute_using_pool(self)
        except TaskRevokedError:
            return

    # Celery's pool interface

    def apply_async(
        self,
        target: Callable[..., tuple[int, Any, float]],
        args: Sequence[object],
        accept_callback: MethodType,
        soft_timeout: float | None = None,
        timeout: float | None = None,
        **_: object,
    ) -> None:
        """Run Celery's tracer *target* now, in the slot that holds the message of *accept_callback*'s request."""
        request: Request = accept_callback.__self__
        name, task_id, fields, body, content_type, encoding = args
        message = request.message
        if content_type:
            # The strategy has already decoded the body, so the tracer need not.
            body = message.payload
            content_type = None
        delivery = get_task_delivery(message)
        delivery.request = request
        delivery.contents = Contents.read(delivery.message, request.task, self._private_tasks)
        if delivery.terms.expires:
            cast("dict[str, object]", fields)["expires"] = delivery.terms.expires
        limits = self.time_limits
        if soft_timeout or timeout:
            limits = TimeLimits(soft_timeout or limits.soft, timeout or limits.hard)
        delivery.deadlines.limits = limits
        if delivery.terms.run_instead:
            delivery.terms.run_instead(request)
        else:
            trace = partial(target, name, task_id, fields, body, content_type, encoding)
            delivery.run(lambda: TraceResult(*trace()), self.flush_events)
        delivery.end.is_recorded = True


def _describe_error(message: Message, error: Exception) -> str:
    """Return the ``repr`` of an error that may quote a message's body, or only its class if that is hidden."""
    return type(error).__name__ if may_be_hidden(message) else repr(error)


def keep_if_rejected(
    message: Message, reason: str, cause: FailureCause = FailureCause.INVALID
) -> None:
    """Make the reject of a message, which Celery is about to send, keep it as failed."""
    get_delivery(message).reject_as = Aborted(reason, cause)


def get_task_delivery(message: Any) -> TaskDelivery:
    """Return the delivery of a message that a :class:`TaskConsumer` is processing."""
    return message.channel.owner
