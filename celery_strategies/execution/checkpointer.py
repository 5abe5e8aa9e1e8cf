"""The checkpoints of one delivery: what is saved when, and whether the job must stop."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Collection, Generator
from contextlib import suppress
from contextvars import copy_context
from itertools import count
from typing import Any, NamedTuple

from celery import Task
from celery.exceptions import SoftTimeLimitExceeded, TaskPredicate
from celery.worker.request import Request
from kombu.exceptions import ContentDisallowed, DecodeError, EncodeError
from kombu.serialization import dumps, loads
from kombu.utils.encoding import ensure_bytes

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import Checkpoint, Competition, Verdict, with_checkpoint
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.store import Store
from celery_strategies.consumer.delivery import Delivery
from celery_strategies.errors import CheckpointError, invalid_setting, truncate_line
from celery_strategies.execution import coroutines, upstream
from celery_strategies.execution.shield import shielded
from celery_strategies.settings import Settings, validate_time_slice
from celery_strategies.utils import is_number

#: The largest serialized state, in bytes.
MAX_STATE_SIZE = 64 * 1024
#: A job calls Redis once in this many seconds on average, and may use up one second's worth of calls at once.
CALL_INTERVAL, BURST_SECONDS = 0.1, 1
#: A save rewrites the job's message. A job with a large one therefore calls less often, to stay below this many bytes a
#: second.
MAX_WRITE_RATE = 2_000_000
#: Seconds without a call after one has failed.
ERROR_DELAY = 1


class Interruption(BaseException):
    """Raised by ``checkpoint()`` to stop the job. Not an ``Exception``, so that tasks do not catch it by chance."""


class Serialized(NamedTuple):
    """A job's task id and state, as Kombu has serialized them."""

    data: bytes
    content_type: str
    content_encoding: str

    def decode(self) -> object:
        """Return the state."""
        return loads(*self, accept={self.content_type})[1] if self.data else None


NO_STATE = Serialized(b"", "", "")


class Reply:
    """What ``checkpoint()`` returns. Awaiting it waits for the call to Redis, if one is under way."""

    def __init__(
        self, call: asyncio.Future[None] | None = None, then: Callable[[], None] = lambda: None
    ) -> None:
        self._call, self._then = call, then

    def __await__(self) -> Generator[Any, None, None]:
        if self._call is not None:
            yield from self._call
            self._then()


DONE = Reply()


class Checkpointer:
    """Save the checkpoints of a job that has started, and interrupt it. Any of the job's threads may call this.

    Args:
        delivery: The job.
        request: Its request.
        stores: The connections on which the task's own threads may call Redis.
        on_checkpoint: Called at each checkpoint, until :meth:`close`.
        may_yield: Returns False if nothing could, or must, resume the job.
        may_interrupt: Returns False before the task's function is called, and once it has returned or failed.
    """

    #: Whether the job has begun a ``checkpointed`` loop.
    has_loop = False
    #: The queue of the job for which this one must yield, if any.
    waiting_queue: str | None = None
    _verdict = Verdict.CONTINUE
    #: The latest state of this run, and the one that ``load`` has read from an earlier run.
    _state: Serialized | None = None
    _loaded_state: Serialized | None = None
    _has_seen_stop = False
    _has_interrupted = False
    _is_closed = False

    def __init__(
        self,
        delivery: Delivery,
        request: Request,
        stores: StorePool,
        on_checkpoint: Callable[[], None],
        may_yield: Callable[[], bool],
        may_interrupt: Callable[[], bool],
    ) -> None:
        self._delivery, self._stores = delivery, stores
        self._on_checkpoint, self._may_yield = on_checkpoint, may_yield
        self._may_interrupt = may_interrupt
        self._task_id = str(request.id)
        self._time_slice = get_time_slice(request.task, delivery.context.settings)
        self._serializer = upstream.select_serializer(request.task, delivery.message)
        self._unsigned_serializer = upstream.get_unsigned_serializer(self._serializer)
        self._initial = Checkpoint.from_envelope(delivery.envelope) or Checkpoint()
        self._progress = self._initial.progress
        #: The state and the progress that Redis has. None while the message says that the job waits after a yield.
        self._saved = None if self._initial.has_yielded else (self._state, self._progress)
        self._numbers = count(1)
        size = len(delivery.reservation.message or b"")
        self._interval = max(CALL_INTERVAL, size / MAX_WRITE_RATE)
        self._next_call_at = -math.inf
        #: Held while the job's values change, and during a call to Redis.
        self._lock, self._call_lock = threading.Lock(), threading.Lock()

    # What the task calls

    @shielded
    def save(self, state: object, progress: float | None) -> Awaitable[None]:
        """Do what ``checkpoint()`` documents."""
        if self._has_interrupted and coroutines.is_main_coroutine():
            # After gather(return_exceptions=True), this state would count the interrupted coroutines' work as done.
            self._interrupt_if_told()
        serialized = self._serialize(state)
        with self._lock:
            if not self._is_closed:
                self._state = serialized
                self._progress = self._progress if progress is None else progress
                self._on_checkpoint()
            is_due = not self._is_closed and not self._must_stop() and self._take_call()
        if is_due and coroutines.event_loop.is_current():
            # The context keeps the delivery alive, in case the job ends without awaiting the call.
            loop = asyncio.get_running_loop()
            call = loop.run_in_executor(None, copy_context().run, self._call_redis)
            return Reply(call, self._interrupt_if_told)
        if is_due:
            self._call_redis()
        self._interrupt_if_told()
        return DONE

    @shielded
    def load(self) -> object:
        """Return the latest state, or None."""
        if self._state is not None:
            return self._state.decode()
        if not self._initial.state:
            return None
        state = read_state(self._initial, self._task_id, self._delivery.message.accept or ())
        self._loaded_state = self._serialize(state)
        return state

    def _serialize(self, state: object) -> Serialized:
        """Copy a state, so that later changes to the object do not affect it. Signing waits until it is saved."""
        if state is None:
            return NO_STATE
        try:
            content_type, encoding, data = dumps([self._task_id, state], self._unsigned_serializer)
        except EncodeError as error:
            raise CheckpointError(
                f"checkpoint: the {self._unsigned_serializer} serializer refuses the state: {error}"
            ) from error
        serialized = Serialized(ensure_bytes(data), content_type, encoding)
        if len(serialized.data) > MAX_STATE_SIZE:
            raise CheckpointError(
                f"checkpoint: the state takes {len(serialized.data):,} bytes, and may take at most "
                f"{MAX_STATE_SIZE:,}. Store the data elsewhere, and save a reference to it"
            )
        return serialized

    def _take_call(self) -> bool:
        """Return whether this checkpoint may call Redis. The first one in a shutdown always may."""
        now, is_stopping = time.monotonic(), self._delivery.slot.should_stop
        if now < self._next_call_at and is_stopping == self._has_seen_stop:
            return False
        self._has_seen_stop = is_stopping
        self._next_call_at = max(self._next_call_at, now - BURST_SECONDS) + self._interval
        return True

    def _call_redis(self) -> None:
        """Save the checkpoint, and get Redis' verdict. If Redis fails, the job runs on, as in a stock worker."""
        delivery = self._delivery
        if not self._call_lock.acquire(blocking=False):
            return
        try:
            if self._is_closed or self._must_stop():
                return  # The call has waited for a thread. Its verdict must not replace the one that was obeyed.
            is_stopping = delivery.slot.should_stop
            competition = None if is_stopping else self._get_competition()
            with self._stores.acquire() as store:
                verdict, queue = self._write(store, competition)
            # Only if Redis still has the job. Otherwise nothing could resume it.
            if is_stopping and verdict is Verdict.CONTINUE and self._can_resume():
                verdict = Verdict.YIELD
            self._verdict, self.waiting_queue = verdict, queue
        except REDIS_ERRORS as error:
            self._next_call_at = time.monotonic() + ERROR_DELAY
            delivery.context.log_redis_error(error, self._stores.acquire)
        finally:
            self._call_lock.release()

    def _write(self, store: Store, competition: Competition | None) -> tuple[Verdict, str | None]:
        """Run the script, with the message if that has changed."""
        number, latest = next(self._numbers), (self._state, self._progress)
        message = None if latest == self._saved else self.build_message()
        tag = self._delivery.reservation.tag
        reply = store.checkpoint(tag, number, self._task_id, message, competition)
        self._saved = latest
        return reply

    def _can_resume(self) -> bool:
        """Return whether another run could take over from this one."""
        return self._state not in (None, NO_STATE) and self._may_yield()

    def _get_competition(self) -> Competition | None:
        """Return what Redis needs in order to make the job give way, or None if the job is not ready to."""
        delivery = self._delivery
        assert delivery.started_at is not None
        if time.monotonic() - delivery.started_at < self._time_slice or not self._can_resume():
            return None
        # A job that has not got past its last yield, or that ignores its state, would never finish.
        has_started_over = self._initial.has_yielded and self._loaded_state is None
        if has_started_over or self._state == self._loaded_state:
            return None
        context = delivery.context
        return Competition(
            self._time_slice,
            context.control_log.queues,
            by_rank=context.settings.strategy == "priority",
            across_queues=context.info.priority_across_queues,
        )

    def _must_stop(self) -> bool:
        """Return whether Redis has told the job to stop, and the job can still do so."""
        return self.is_cancelled or (self._verdict is Verdict.YIELD and self._can_resume())

    def _interrupt_if_told(self) -> None:
        """Raise if Redis has told the job to stop. A task that catches that gets it again at each checkpoint."""
        if not self._must_stop() or not self._may_interrupt() or is_ending():
            return
        self._has_interrupted = True
        if self.is_cancelled:
            raise Interruption("the job was cancelled")
        raise Interruption("the job yields its slot, and resumes later")

    # What the delivery calls

    @property
    def is_cancelled(self) -> bool:
        """Whether Redis has said that the job is revoked."""
        return self._verdict is Verdict.CANCEL

    def repeat_interruption(self) -> None:
        """Raise again if a checkpoint has raised."""
        if self._has_interrupted:
            self._interrupt_if_told()

    def get_latest(self) -> Checkpoint:
        """Return the latest checkpoint, whether Redis has it or not."""
        if (state := self._state) is None:
            return self._initial._replace(run_time=None)
        data, content_type, encoding = state
        if data and self._serializer != self._unsigned_serializer:
            content_type, encoding, signed = dumps(
                [self._task_id, state.decode()], self._serializer
            )
            data = ensure_bytes(signed)
        return Checkpoint(b64encode(data).decode(), content_type, encoding, self._progress)

    def build_message(self, run_time: float | None = None, **properties: object) -> bytes:
        """Return the job's message with the latest checkpoint. *run_time* marks the job as one that has yielded."""
        latest = self.get_latest()._replace(run_time=run_time)
        latest = latest._replace(has_soft_timed_out=self._delivery.has_soft_timed_out)
        return with_checkpoint(self._delivery.reservation.message or b"", latest, **properties)

    def note_start(self) -> None:
        """Record that a job which has yielded runs again. If it fails now, its next run is a new attempt."""
        if self._initial.has_yielded:
            # The first checkpoint or the job's end saves this too.
            with suppress(*REDIS_ERRORS), self._delivery.slot.stores.acquire() as store:
                self._write(store, None)

    def flush(self) -> None:
        """Make sure that Redis has the latest checkpoint. Only the job's slot may call this."""
        if (self._state, self._progress) != self._saved:
            self._delivery.slot.call_with_retry(lambda store: self._write(store, None))

    def close(self) -> None:
        """Ignore further checkpoints, which a thread or a coroutine that outlives the job may make."""
        with self._lock:
            self._is_closed = True


def read_state(saved: Checkpoint, task_id: str, accept: Collection[str]) -> object:
    """Return the state in a job's message. Raise CheckpointError unless it passes the checks of a message body."""
    try:
        # Kombu would pass some content types, and an empty text, without any check.
        if saved.content_type not in accept:
            raise ContentDisallowed(f"{saved.content_type!r} is not in accept_content")
        data = b64decode(saved.state)
        owner_id, state = loads(data, saved.content_type, saved.content_encoding, accept)
        if owner_id != task_id:
            raise DecodeError("it belongs to another job")
    except (ContentDisallowed, DecodeError, TypeError, ValueError) as error:
        reason = truncate_line(str(error))
        raise CheckpointError(f"The job's saved state cannot be read: {reason}") from error
    return state


def is_ending() -> bool:
    """Return whether the caller's job already has an outcome, which an interruption would replace.

    For example, a checkpoint in a ``finally`` block would turn a time limit into a yield, in each run of the job.
    """
    error = sys.exc_info()[1]
    # The pools end a job with SystemExit, GreenletExit, CancelledError or gevent's Timeout.
    is_exit = error is not None and not isinstance(error, Exception)
    return (
        is_exit
        or isinstance(error, (TaskPredicate, SoftTimeLimitExceeded))
        or upstream.is_terminating()
    )


def is_interruption(error: BaseException) -> bool:
    """Return whether an exception is an :class:`Interruption`, or a group with one, as a ``TaskGroup`` raises."""
    members = () if isinstance(error, Exception) else getattr(error, "exceptions", ())
    return isinstance(error, Interruption) or any(map(is_interruption, members))


def get_time_slice(task: Task, settings: Settings) -> float:
    """Return a task's time slice in seconds. Raise ImproperlyConfigured for an invalid one."""
    value = getattr(task, "time_slice", None)
    if value is None:
        return settings.time_slice
    return validate_time_slice(f"{task.name}: time_slice", value)


def get_checkpoint_timeout(task: Task) -> float:
    """Return a task's ``checkpoint_timeout`` in seconds, or infinity. Raise ImproperlyConfigured for an invalid one."""
    value = getattr(task, "checkpoint_timeout", None)
    if value is None:
        return math.inf
    if not is_number(value) or not value > 0:
        rule = "must be a positive number of seconds"
        raise invalid_setting(f"{task.name}: checkpoint_timeout", value, rule)
    return value
