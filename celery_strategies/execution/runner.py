"""Pass fetched messages through Celery's own task handler, strategies, requests and tracer.

That code expects a consumer and a pool. :class:`TaskRunner` is both, for all slots of one process. The runner consumes
nothing itself, and runs each task synchronously in the slot that fetched it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property, partial
from types import MethodType
from typing import Any, TypeAlias, cast

from celery import Celery, Task
from celery.events.dispatcher import EventDispatcher
from celery.exceptions import TaskRevokedError
from celery.utils.imports import symbol_by_name
from celery.utils.log import get_logger
from celery.worker import state, strategy
from celery.worker.consumer import Consumer
from celery.worker.request import Request
from kombu.exceptions import ContentDisallowed, DecodeError
from kombu.serialization import prepare_accept_content
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.models import FailureCause
from celery_strategies.broker.pool import StorePool
from celery_strategies.consumer.context import SlotContext
from celery_strategies.consumer.messages import get_owner
from celery_strategies.errors import LimitError
from celery_strategies.execution import coroutines, upstream
from celery_strategies.execution.events import SlotEventDispatcher
from celery_strategies.execution.requests import is_hybrid, verify_body
from celery_strategies.execution.tasks import (
    TaskFields,
    TaskSlot,
    TimeLimits,
    TraceResult,
    parse_time,
)
from celery_strategies.ipc.control_log import (
    ControlCommand,
    RevokeStamps,
    RevokeTasks,
    SetEvents,
    UpdateTask,
)
from celery_strategies.publishing.limits import get_job_limits, has_limits
from celery_strategies.publishing.sender import SENT_AT_HEADER
from celery_strategies.settings import Settings

logger = get_logger(__name__)

#: What Celery calls a task's strategy: the function that turns a message into a request and submits it.
MessageHandler: TypeAlias = Callable[..., object]


class ImmediateTimer:
    """The consumer's timer. Jobs wait for their ETA in Redis, so a job that reaches the timer is due."""

    def call_at(
        self, eta: float, function: Callable[..., object], args: Sequence[object], priority: int = 0
    ) -> None:
        """Call *function* now."""
        function(*args)


class NullQoS:
    """The consumer's prefetch counter. Slots do not prefetch."""

    def increment_eventually(self, n: int = 1) -> None:
        """Do nothing."""

    def decrement_eventually(self, n: int = 1) -> None:
        """Do nothing."""


class ProcessController:
    """The consumer's controller, through which Celery's strategy finds this process's revoked tasks."""

    state = state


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
        self.qos = NullQoS()
        self.controller = ProcessController()
        self.on_task_message: set[Callable[[Request], object]] = set()
        self.event_dispatcher: EventDispatcher | None = None
        self.disable_rate_limits = True  # Redis enforces rate limits, for all workers together.
        self.task_buckets: dict[str, None] = {}
        upstream.disable_prefetch_restore(self)
        self._required_header = get_required_header(context.settings)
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
            self.strategies = {name: self._build_handler(task) for name, task in tasks.items()}
            self.handle_message = self.create_task_handler()

    def _build_handler(self, task: Task) -> MessageHandler:
        """Return a task's handler. A custom Strategy is not called, because it would expect a real consumer.

        Any other task is also changed: it gets its tracer and, if it is ``async def``, a wrapper.
        """
        if has_custom_strategy(task):
            return lambda message, *_: get_slot(message).offer_to_stock_workers(task.name)
        coroutines.wrap_async_task(task)
        upstream.install_tracer(task, self.app, self.hostname)
        return self._add_admission_checks(task, task.start_strategy(self.app, self))

    def _add_admission_checks(self, task: Task, handler: MessageHandler) -> MessageHandler:
        """Wrap a task's handler so that Celery sees only jobs that are due, not paused, and within their limits."""
        configured = self.context.settings.limits.tasks
        is_limited = has_limits(task, configured)
        limit_error = self.context.config.placement.limit_errors.get(task.name)

        def admit(message: Message, protocol1_body: dict[str, Any] | None, *rest: object) -> None:
            """Schedule or throttle the job in Redis if it may not start now, else pass it to Celery."""
            verify_body(message)
            slot, fields = get_slot(message), protocol1_body or get_task_fields(message)
            if self._required_header:
                self._check_producer(message.headers, fields)
            if is_discarded(fields):
                handler(message, protocol1_body, *rest)
                return
            if slot.schedule_if_not_due(fields):
                return
            if is_limited:
                slot.limits = get_job_limits(task, configured, *get_arguments(message))
                if limit_error and not all(limit.per_worker for limit in slot.limits):
                    raise LimitError(limit_error)
            if not slot.admit(task.name):
                return
            handler(message, protocol1_body, *rest)
            if fields.get("eta"):
                # Celery registers the request as scheduled after the timer call, by which time the job has run.
                state.requests.pop(fields["id"], None)

        return admit

    def _check_producer(self, headers: TaskFields, fields: TaskFields) -> None:
        """Warn, once for each worker, about a job whose producer has not set the tenant or the group."""
        worker = self.context.table.worker
        if (
            SENT_AT_HEADER in headers
            or self._required_header in headers
            or worker.warned_about_producer
        ):
            return
        worker.warned_about_producer = True
        logger.warning(
            "Task %s[%s] has no tenant or group, because its producer %s has not loaded celery_strategies or its "
            "settings. Add `import celery_strategies` where the app is created: producers do not load `imports`",
            fields["task"],
            fields.get("id"),
            fields.get("origin", "(unknown)"),
        )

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
        """Keep an undecodable message as a dead letter. Celery would ack it."""
        get_slot(message).reject_as = f"cannot be decoded: {exc!r}", FailureCause.INVALID
        message.reject()

    def on_unknown_message(self, body: object, message: Message) -> None:
        """Let Celery reject a message that names no task, and keep it as a dead letter."""
        get_slot(message).reject_as = "not a task message", FailureCause.INVALID
        super().on_unknown_message(body, message)

    def on_unknown_task(self, body: object, message: Message, exc: Exception) -> None:
        """Postpone the job of an unregistered task. After the grace period, let Celery reject it as a dead letter."""
        try:
            verify_body(message)
        except (ContentDisallowed, DecodeError) as error:
            self.on_decode_error(message, error)
            return
        slot = get_slot(message)
        if not slot.postpone_unknown_task(
            message.headers if "task" in message.headers else message.payload
        ):
            slot.reject_as = f"unknown task {exc}", FailureCause.NOT_REGISTERED
            super().on_unknown_task(body, message, exc)

    def on_invalid_task(self, body: object, message: Message, exc: Exception) -> None:
        """Let Celery reject a malformed task message, and keep it as a dead letter."""
        get_slot(message).reject_as = f"invalid task message: {exc!r}", FailureCause.INVALID
        super().on_invalid_task(body, message, exc)

    def on_task_request(self, request: Request) -> None:
        """Run a request now, unless it is revoked."""
        with suppress(TaskRevokedError):
            request.execute_using_pool(self)

    # Celery's pool interface

    def apply_async(
        self,
        target: Callable[..., TraceResult],
        args: Sequence[object],
        accept_callback: MethodType,
        soft_timeout: float | None = None,
        timeout: float | None = None,
        **_: object,
    ) -> None:
        """Run Celery's tracer *target* now, in the slot that holds the message of *accept_callback*'s request."""
        request: Request = accept_callback.__self__
        name, task_id, fields, body, content_type, encoding = args
        if content_type:
            # The strategy has already decoded the body, so the tracer need not.
            body, content_type = request.message.payload, None
        slot = get_slot(request.message)
        if slot.superseded_by is not None:  # It would undo the work of the later job.
            logger.info("Task %s[%s] is discarded, because a later call has started", name, task_id)
            if slot.superseded_by == str(task_id):  # The result is the later job's.
                state.task_ready(request)
                request.acknowledge()
            else:
                upstream.discard(request, "superseded")
            return
        slot.run_task(
            request,
            partial(target, name, task_id, fields, body, content_type, encoding),
            TimeLimits(soft_timeout or self.time_limits.soft, timeout or self.time_limits.hard),
        )


def get_required_header(settings: Settings) -> str | None:
    """Return the header that producers must set by calling a function in the settings, if there is one."""
    if settings.group_mode:
        return settings.group_key_header if settings.group_key else None
    return settings.fair_key_header if callable(settings.fair_share) else None


def has_custom_strategy(task: Task) -> bool:
    """Return whether a task handles its own messages, as those of celery-batches do. That needs prefetching."""
    return symbol_by_name(task.Strategy) is not strategy.default


def get_task_fields(message: Message) -> TaskFields:
    """Return the fields of a message that names its task in a header."""
    return {**message.headers, **message.payload} if is_hybrid(message) else message.headers


def get_arguments(message: Message) -> tuple[Sequence[object], Mapping[str, object]]:
    """Return a job's positional and keyword arguments, in any task protocol."""
    body = message.payload
    if isinstance(body, dict):
        return body.get("args", ()), body.get("kwargs", {})
    return body[0], body[1]


def is_discarded(fields: TaskFields) -> bool:
    """Return whether Celery will discard a job as revoked or expired, so that it need not wait for anything.

    Revokes by stamped headers are not checked.
    """
    expires_at = parse_time(fields, "expires")
    return fields.get("id") in state.revoked or (
        expires_at is not None and expires_at < time.time()
    )


def get_slot(message: Message) -> TaskSlot:
    """Return the slot that holds a message."""
    return cast("TaskSlot", get_owner(message))
