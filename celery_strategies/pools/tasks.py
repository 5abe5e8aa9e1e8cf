"""Run what a slot has fetched through Celery's own code: its strategies, requests and tracer.

Celery's code wants a consumer and a pool. :class:`TaskRunner` is both, for all slots of a process. It reads nothing
and starts nothing: the pool runs a task at once, where it was fetched, and an acknowledgement is a note for the
slot's next fetch.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from types import SimpleNamespace
from typing import Any

from billiard.common import terminate_handler_fired
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.exceptions import InvalidTaskError, Retry, TaskRevokedError
from celery.utils.log import get_logger
from celery.utils.time import maybe_iso8601, maybe_make_aware
from celery.worker import state
from celery.worker.consumer import Consumer
from kombu.serialization import prepare_accept_content
from kombu.transport.virtual.base import Message

from celery_strategies.broker.connect import Stores
from celery_strategies.broker.connection import LostError
from celery_strategies.broker.keys import Limit
from celery_strategies.consumer.context import Shared
from celery_strategies.consumer.messages import MessageSlot
from celery_strategies.errors import LimitError, truncate_line
from celery_strategies.ipc.table import RUNNING
from celery_strategies.pools import coroutines
from celery_strategies.pools.events import make_dispatcher
from celery_strategies.pools.fencing import terms
from celery_strategies.publishing.limits import get_job_limits, has_limits

logger = get_logger(__name__)

#: A time limit that nobody reaches, in seconds since 1970.
NEVER = 1e12


class TaskSlot(MessageSlot):
    """A slot that runs Celery tasks."""

    def __init__(self, runner: TaskRunner, number: int) -> None:
        super().__init__(runner.shared, number, runner.stores)
        self.runner = runner

    def obey(self, order: dict[str, Any]) -> None:
        self.runner.obey(order)

    def rest(self) -> None:
        self.runner.flush()
        super().rest()

    def receive(self, message: Message) -> None:
        """Give the message to Celery, which acknowledges or rejects it."""
        message.accept = self.runner.accept
        try:
            self.runner.receive(message)
        except LostError:
            raise
        except LimitError as error:
            self.move("dead", str(error))
        except Exception as error:
            logger.exception("Cannot handle a message of queue %s", self.reservation.queue)
            if not (self._begun or self._moved or self.done):
                # Nobody could make a task of it. If it came back, it would do so for ever.
                self.move("dead", truncate_line(repr(error)))

    def waits_until(self, eta: str) -> bool:
        """Put a message off, unless it is due."""
        try:
            due: Any = maybe_iso8601(eta)
            wait = maybe_make_aware(due).timestamp() - time.time()
        except (AttributeError, TypeError, ValueError) as error:
            raise InvalidTaskError(f"invalid ETA value {eta!r}: {error}") from error
        if wait > 0:
            self.move("delayed", math.ceil(wait * 1000))
            self.shared.pulse_bell.ring()
        return wait > 0

    def may_start(self, limits: list[Limit]) -> bool:
        """Ask for room in the limits of a task. Without it the message waits in Redis, and this slot is free."""
        tag = self.reservation.tag
        self._moved = not self.stores.use(
            lambda store: store.enter(self.shared.worker, self.number, tag, limits)
        )
        if self._moved:
            self.shared.pulse_bell.ring()  # It looks again when a rate has room.
        return not self._moved

    def pid(self) -> int:
        """Return what Celery names when it wants to terminate the task of this slot."""
        return os.getpid()

    def time_limit(self) -> float:
        """Return the hard time limit of the task that runs, in seconds."""
        return round(self.table.hard[self.number] - self.table.start[self.number], 3)

    def call(self, request: Any, target: Callable[..., Any], args: Any) -> Any:
        """Call Celery's tracer. None: the task was ended, and the request knows."""
        return target(*args)

    def run_task(self, request: Any, target: Callable[..., Any], args: Any, options: Any) -> None:
        """Run Celery's tracer, then tell the request how it went."""
        self.request = request
        table, number, now = self.table, self.number, time.time()
        limits = self.runner.time_limits
        table.start[number] = now
        table.soft[number] = now + (options["soft_timeout"] or limits[0] or NEVER)
        table.hard[number] = now + (options["timeout"] or limits[1] or NEVER)
        table.counts[number * table.width + table.tasks.get(args[0], -1)] += 1
        table.phase[number] = RUNNING
        # This acknowledges, if the task does so early.
        request.on_accepted(self.pid(), time.monotonic())
        self.runner.flush()
        self._begun = True
        terms[request.id] = self.reservation.term
        try:
            result = self.call(request, target, args)
        except BaseException as error:
            if terminate_handler_fired():
                raise  # Somebody ends this process. Its parent sees to the message.
            request.on_failure(ExceptionInfo())
            if not isinstance(error, Exception) and os.getpid() != self.shared.main_pid:
                # sys.exit() in a task ends its process, as in Celery.
                self.table.leave[self.number] = 1
        else:
            if result is not None:
                request.on_success(result)
                if self.shared.settings.group_mode and isinstance(_error_in(result), Retry):
                    self.move("retried")
        finally:
            terms.pop(request.id, None)


def _error_in(result: Any) -> object:
    """Return with which exception the tracer has ended, if with one."""
    failed, value, _ = result
    return failed and value.exception


class TaskRunner(Consumer):
    """What Celery's code knows as its consumer and its pool, in one process."""

    def __init__(
        self,
        app: Celery,
        hostname: str,
        shared: Shared,
        stores: Stores,
        time_limits: tuple[float | None, float | None],
    ) -> None:
        # Not Consumer.__init__: that builds a blueprint, to connect and to read.
        self.app, self.hostname, self.shared, self.stores = app, hostname, shared, stores
        self.time_limits = time_limits
        self.accept = prepare_accept_content(app.conf.accept_content)
        self.pool = self
        self.hub = None
        self.connection_errors = (LostError,)
        self.timer = SimpleNamespace(call_at=self.run_now)
        self.qos = SimpleNamespace(increment_eventually=int, decrement_eventually=int)
        self.controller = SimpleNamespace(state=state)
        self.on_task_message: set[Any] = set()
        self.event_dispatcher = None
        self.disable_rate_limits = True  # Limits are in Redis, which all workers share.
        self._maximum_prefetch_restored = True
        self.task_buckets: dict[str, Any] = {}
        self.refresh()

    def refresh(self) -> None:
        """Learn anew what the tasks say of themselves. Until that is whole, other threads go on with what they know."""
        self.strategies: dict[str, Any] = {}
        for task in self.app.tasks.values():
            coroutines.adapt(task)
        self.update_strategies()
        for name, strategy in self.strategies.items():
            self.strategies[name] = self.once_ready(self.app.tasks[name], strategy)
        self.receive = self.create_task_handler()

    def once_ready(self, task: Any, strategy: Callable[..., Any]) -> Callable[..., None]:
        """Return a task's strategy that gets only what may start now. The rest waits in Redis, unheard of."""
        limits = self.shared.settings.limits.tasks
        is_limited = has_limits(task, limits)

        def handle(message: Message, payload: Any, *others: Any) -> None:
            slot = slot_of(message)
            eta = (payload or message.headers).get("eta")
            if eta and slot.waits_until(eta):
                return
            if is_limited or slot.reservation.limit:
                body = message.payload
                # The first task protocol has them by name.
                args, kwargs = (
                    (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
                )
                # If it has waited for a limit that is none any more, this lets the others go, too.
                if not slot.may_start(
                    get_job_limits(task, limits, args, kwargs) if is_limited else []
                ):
                    return
            strategy(message, payload, *others)
            if eta:
                # Celery thinks that it waits for its ETA, and would never forget it.
                state.requests.pop((payload or message.headers)["id"], None)

        return handle

    def obey(self, order: dict[str, Any]) -> None:
        """Do what the main process has told all slots."""
        if "revoked" in order:
            state.revoked.update(order["revoked"])
        if "stamps" in order:
            state.revoked_stamps.update(order["stamps"])
        if order.get("task") in self.app.tasks:
            vars(self.app.tasks[order["task"]]).update(order["set"])
        if "events" in order:
            self.event_dispatcher = self.dispatcher if order["events"] else None
        if "task" in order or "events" in order:
            self.refresh()

    @cached_property
    def dispatcher(self) -> Any:
        """One for good: tasks that run keep it while events are turned off and on."""
        return make_dispatcher(self.app, self.hostname, self.stores)

    def flush(self) -> None:
        """Send events that wait in a buffer: before a task starts, and before a slot sleeps."""
        if self.event_dispatcher:
            self.event_dispatcher.flush()

    # As the consumer

    def call_soon(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        function(*args, **kwargs)

    call_soon_ack = call_soon

    def on_decode_error(self, message: Any, exc: Exception) -> None:
        # Celery would acknowledge it, and so lose it.
        slot_of(message).unusable = f"cannot be decoded: {exc!r}"
        message.reject()

    def on_unknown_message(self, body: Any, message: Any) -> None:
        slot_of(message).unusable = "no task message"
        super().on_unknown_message(body, message)

    def on_unknown_task(self, body: Any, message: Any, exc: Exception) -> None:
        slot_of(message).unusable = f"unknown task {exc}"
        super().on_unknown_task(body, message, exc)

    def on_invalid_task(self, body: Any, message: Any, exc: Exception) -> None:
        slot_of(message).unusable = f"invalid task message: {exc!r}"
        super().on_invalid_task(body, message, exc)

    def on_task_request(self, request: Any) -> None:
        """Run a task."""
        with suppress(TaskRevokedError):
            request.execute_using_pool(self)

    def run_now(self, eta: float, function: Any, args: Any, priority: int = 0) -> None:
        """Celery's timer, for tasks with an ETA: what comes here is due."""
        function(*args)

    # As the pool

    def apply_async(
        self, target: Callable[..., Any], args: Any, accept_callback: Any = None, **options: Any
    ) -> None:
        """Run *target* now. Called by Celery's request, whose method *accept_callback* is."""
        request = accept_callback.__self__
        name, task_id, fields, body, content_type, encoding = args
        if content_type:
            # Celery's strategy has decoded the body already: the tracer need not do it again.
            body, content_type = request.message.payload, None
        args = (name, task_id, fields, body, content_type, encoding)
        slot_of(request.message).run_task(request, target, args, options)


def slot_of(message: Any) -> TaskSlot:
    """Return the slot that holds a message."""
    slot: TaskSlot = message.channel.slot
    return slot
