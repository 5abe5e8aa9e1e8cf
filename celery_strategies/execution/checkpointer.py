"""The checkpoints of one run of a task: what is saved when, and whether the job must stop."""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
import warnings
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from celery import Task
from celery.exceptions import SoftTimeLimitExceeded, TaskPredicate
from celery.utils.log import get_logger
from celery.worker.request import Request
from kombu.exceptions import ContentDisallowed, DecodeError, EncodeError
from kombu.serialization import dumps, loads
from kombu.utils.encoding import ensure_bytes

from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import (
    BACKOFF_SINCE_PROPERTY,
    Checkpoint,
    Competition,
    TaskLimit,
    Verdict,
    encode_properties,
)
from celery_strategies.broker.pool import StorePool
from celery_strategies.broker.store import Store
from celery_strategies.consumer.delivery import Delivery
from celery_strategies.errors import (
    CheckpointError,
    JobCancelled,
    JobInterrupted,
    JobYielded,
    invalid_setting,
    truncate_line,
)
from celery_strategies.execution import coroutines, django, upstream
from celery_strategies.execution.shield import shielded
from celery_strategies.settings import Settings, validate_time_slice
from celery_strategies.utils import is_number

logger = get_logger(__name__)

#: The largest serialized state, in bytes.
MAX_STATE_SIZE = 64 * 1024
#: A job calls Redis once in this many seconds on average, and may use up one second's worth of calls at once.
CALL_INTERVAL, BURST_SECONDS = 0.1, 1
#: Seconds without a call after one has failed.
ERROR_DELAY = 1

INTERRUPTIONS = {
    Verdict.YIELD: (JobYielded, "the job yields its slot, and resumes later"),
    Verdict.CANCEL: (JobCancelled, "the job was cancelled"),
    Verdict.REQUEUED: (
        JobInterrupted,
        "this worker has lost its lease, and another copy of the job goes on",
    ),
}


class Serialized(NamedTuple):
    """A job's task id, state and loop, as Kombu has serialized them."""

    data: bytes
    content_type: str
    content_encoding: str

    def decode(self) -> list[Any]:
        """Return the three values."""
        return loads(*self, accept={self.content_type}) if self.data else [None, None, None]


NO_STATE = Serialized(b"", "", "")


class Loop(NamedTuple):
    """What a ``checkpointed`` loop saves beside its position."""

    #: Changes if the position would no longer identify the same item.
    description: str
    #: What the loop has fixed at its start, where it can know them: the number of items, and the key of the last.
    total: int | None = None
    last_key: Any = None
    #: The number of finished items.
    done: int = 0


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
    """Check and remember the state of one call of a task. Eager calls and stock workers thus show misuse too.

    Args:
        task: None outside any task.
        task_id: Binds a signed state to its job.
        arguments: The positional and keyword arguments that the task has received.
        initial: The checkpoint in the job's message.
        accept: The content types that the state in *initial* may have.
        has_kept_locks: Whether the job has kept its locks since that checkpoint.
    """

    #: The ``checkpointed`` loop that owns the state, once that has begun.
    loop: Loop | None = None
    #: The latest state of this run, and the one that ``load`` has read from an earlier run.
    _state: Serialized | None = None
    _loaded_state: Serialized | None = None
    _has_warned = False

    def __init__(
        self,
        task: Task | None = None,
        task_id: str = "",
        arguments: object = (),
        initial: Checkpoint | None = None,
        accept: Collection[str] = (),
        has_kept_locks: bool = False,
    ) -> None:
        self.is_resumable = task is not None and is_resumable(task)
        self.arguments = arguments
        self._initial = initial or Checkpoint()
        #: Whether an earlier run has stopped halfway, and the task has yet to resume, start over or delete its state.
        self.has_unread_state = self.is_resumable and bool(self._initial.state)
        has_lost_lock = self.has_unread_state and self._initial.is_locked and not has_kept_locks
        #: Whether it may resume from that state. Without its lock, another job may have changed the work since.
        self._has_initial_state = self.has_unread_state and not has_lost_lock
        self.progress = None if has_lost_lock else self._initial.progress
        self._task_name, self._task_id, self._accept = task.name if task else "", task_id, accept
        self._serializer = str(task.serializer) if task else "json"
        if has_lost_lock:
            logger.warning(
                "Task %s[%s] starts over, because it has not kept its lock",
                self._task_name,
                task_id,
            )

    def save(self, state: object, progress: float | None) -> Awaitable[None]:
        """Do what ``checkpoint()`` documents."""
        self._state = self._prepare(state) or self._state
        return DONE

    def load(self) -> Any:
        """Return the latest state, or None."""
        return self._read()[1]

    def begin_loop(self, loop: Loop) -> tuple[Any, Loop]:
        """Give the state to a loop. Return its position and values from an earlier run, or None and *loop*."""
        if self.loop or self._state not in (None, NO_STATE):
            raise CheckpointError(
                "checkpointed: a resumable job has one state, so it can have only one such loop, and no "
                "checkpoint() with a state. Give each loop a task of its own, and chain the tasks"
            )
        _, position, saved = self._read()
        earlier = Loop(*saved or ["other code"])
        if position is not None and earlier.description != loop.description:
            raise CheckpointError(
                f"checkpointed: the job cannot resume, because it has stopped in {earlier.description}, "
                f"and now loops over {loop.description}. Items that may change need a key"
            )
        self.loop = loop if position is None else earlier
        self.has_unread_state = False
        return position, self.loop

    def end_loop(self) -> Awaitable[None]:
        """Forget the loop's position. A task that retries now wants another pass, as for the items that have failed."""
        if self.loop:
            self._state = NO_STATE
        return DONE

    @shielded
    def _read(self) -> list[Any]:
        """Return the task id, state and loop. Those in the message must pass the checks of a message body."""
        saved = self._initial
        # A job that has lost its lock reads None. Its guard might then return, so it must also start over.
        if self._has_initial_state:
            self.has_unread_state = False
        if self._state is not None or not self._has_initial_state:
            return (self._state or NO_STATE).decode()
        try:
            # Kombu would pass some content types, and an empty text, without any check.
            if saved.content_type not in self._accept:
                raise ContentDisallowed(f"{saved.content_type!r} is not in accept_content")
            owner_id, state, loop = values = loads(
                b64decode(saved.state), saved.content_type, saved.content_encoding, self._accept
            )
            if owner_id != self._task_id:
                raise DecodeError("it belongs to another job")
        except (ContentDisallowed, DecodeError, TypeError, ValueError) as error:
            reason = truncate_line(str(error))
            raise CheckpointError(f"The job's saved state cannot be read: {reason}") from error
        self._loaded_state = self._serialize(state, loop)
        return values

    def _prepare(self, state: object) -> Serialized | None:
        """Return the state that a checkpoint may save, if any."""
        if state is ... or not self.is_resumable:
            return None
        if state is None or not self._has_initial_state:
            self.has_unread_state = False
        if state is None:
            return NO_STATE
        serialized = self._serialize(state, self.loop)
        if not django.is_in_transaction():
            return serialized
        if not self._has_warned:
            self._has_warned = True
            warnings.warn(
                f"Task {self._task_name} has a checkpoint inside a database transaction. It saves no state and does "
                "not yield there, because the work may be rolled back. Commit each step before its checkpoint",
                RuntimeWarning,
                stacklevel=1,
            )
        return None

    def _serialize(self, state: object, loop: Iterable[Any] | None) -> Serialized:
        """Copy a state, so that later changes to the object do not affect it. Signing waits until it is saved."""
        serializer = upstream.get_unsigned_serializer(self._serializer)
        try:
            content_type, encoding, data = dumps(
                [self._task_id, state, loop and list(loop)], serializer
            )
        except EncodeError as error:
            raise CheckpointError(
                f"checkpoint: the {serializer} serializer refuses the state: {error}"
            ) from error
        serialized = Serialized(ensure_bytes(data), content_type, encoding)
        if len(serialized.data) > MAX_STATE_SIZE:
            raise CheckpointError(
                f"checkpoint: the state takes {len(serialized.data):,} bytes, and may take at most "
                f"{MAX_STATE_SIZE:,}. Store the data elsewhere, and save a reference to it"
            )
        return serialized


class JobCheckpointer(Checkpointer):
    """Save the checkpoints of a job in Redis, and interrupt the job. Any of its threads may call this.

    Args:
        delivery: The job.
        request: Its request.
        locks: The locks that it has acquired.
        has_kept_locks: Whether it has kept them since its last run.
        stores: The connections on which the task's own threads may call Redis.
        on_checkpoint: Called at each checkpoint, until :meth:`close`.
        may_yield: Returns False if nothing could, or must, resume the job.
        may_interrupt: Returns False before the task's function is called, and once it has returned or failed.
    """

    #: The queue of the job for which this one must yield, if any.
    waiting_queue: str | None = None
    #: Why a checkpoint has raised. From then on, the run saves nothing, and each checkpoint raises again.
    interrupted_by: Verdict | None = None
    _verdict = Verdict.CONTINUE
    _has_seen_stop = False
    _is_closed = False

    def __init__(
        self,
        delivery: Delivery,
        request: Request,
        locks: Sequence[TaskLimit],
        has_kept_locks: bool,
        stores: StorePool,
        on_checkpoint: Callable[[], None],
        may_yield: Callable[[], bool],
        may_interrupt: Callable[[], bool],
    ) -> None:
        initial, accept = Checkpoint.from_envelope(delivery.envelope), delivery.message.accept or ()
        super().__init__(request.task, str(request.id), (), initial, accept, has_kept_locks)
        self._delivery, self._stores = delivery, stores
        self._on_checkpoint, self._may_yield = on_checkpoint, may_yield
        self._may_interrupt = may_interrupt
        self._time_slice = get_time_slice(request.task, delivery.context.settings)
        self._is_locked = bool(locks)
        #: The seconds after which this run loses a lock that has a duration. A yield would then void its state.
        self._lock_duration = min(
            (each.duration_ms / 1000 or math.inf for each in locks), default=math.inf
        )
        #: The seconds that this run has needed to get back to the state of the last one.
        self._catch_up_time = 0.0
        self._serializer = upstream.select_serializer(request.task, delivery.message)
        #: The state and the progress that Redis has. None while the message says that the job waits after a yield.
        self._saved = None if self._initial.has_yielded else (self._state, self.progress)
        self._numbers = count(1)
        #: By whether a checkpoint could yield. Frequent progress reports must not use up the calls of those that can.
        self._next_call_at = dict.fromkeys((False, True), -math.inf)
        #: Held while the job's values change, and during a call to Redis.
        self._lock, self._call_lock = threading.Lock(), threading.Lock()

    # What the task calls

    @shielded
    def save(self, state: object, progress: float | None) -> Awaitable[None]:
        """Do what ``checkpoint()`` documents."""
        serialized = self._prepare(state)
        has_locks = self._get_elapsed() < self._lock_duration
        can_resume = serialized not in (None, NO_STATE) and has_locks and self._may_yield()
        with self._lock:
            if not self._is_closed:
                self._on_checkpoint()
                self._state = serialized or self._state
                if serialized and serialized == self._loaded_state:
                    self._catch_up_time = self._get_elapsed()
                self.progress = self.progress if progress is None else progress
            is_due = not self._get_stop_verdict(can_resume) and self._take_call(can_resume)
        if is_due and (call := self._start_call(can_resume)):
            return Reply(call, partial(self._interrupt_if_told, can_resume))
        self._interrupt_if_told(can_resume)
        return DONE

    def begin_loop(self, loop: Loop) -> tuple[Any, Loop]:
        """Also begin the time slice of a job that resumes, which has so far only repeated its setup."""
        position, loop = super().begin_loop(loop)
        if position is not None and self._time_slice:
            self._catch_up_time = self._get_elapsed()
        return position, loop

    @shielded
    def end_loop(self) -> Awaitable[None]:
        """Forget the loop's position in Redis too, unless the job must resume from it.

        A thread pool, for example, reads all items before it has finished any.
        """
        if self.loop and not self._is_closed:
            super().end_loop()
            return Reply(self._start_call(can_resume=False))
        return DONE

    def _start_call(self, can_resume: bool) -> asyncio.Future[None] | None:
        """Call Redis. In a coroutine, return the future of a call in another thread."""
        if not coroutines.event_loop.is_current():
            self._call_redis(can_resume)
            return None
        # The context keeps the delivery alive, in case the job ends without awaiting the call.
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(None, copy_context().run, self._call_redis, can_resume)

    def _get_elapsed(self) -> float:
        """Return the seconds since the job has started or resumed."""
        return self._delivery.run_time - self._delivery.earlier_run_time

    def _must_leave_slot(self) -> bool:
        """Return whether the job must yield as soon as it can, whatever its time slice."""
        return self._delivery.slot.should_stop

    def _take_call(self, can_resume: bool) -> bool:
        """Return whether this checkpoint may call Redis. In a shutdown, the first that could yield always may."""
        now, due_at = time.monotonic(), self._next_call_at[can_resume]
        if can_resume and not self._has_seen_stop and self._must_leave_slot():
            self._has_seen_stop = True
        elif now < due_at:
            return False
        self._next_call_at[can_resume] = max(due_at, now - BURST_SECONDS) + CALL_INTERVAL
        return True

    def _call_redis(self, can_resume: bool) -> None:
        """Save the checkpoint, and get Redis' verdict. If Redis fails, the job runs on, as in a stock worker."""
        if not self._call_lock.acquire(blocking=False):
            return
        try:
            if self._is_closed or self._get_stop_verdict(can_resume):
                return  # The call has waited for a thread.
            must_leave = can_resume and self._must_leave_slot()
            competition = self._get_competition() if can_resume and not must_leave else None
            with self._stores.acquire() as store:
                verdict, queue = self._write(store, competition)
            # Only if Redis still has the job. Otherwise nothing could resume it.
            if must_leave and verdict is Verdict.CONTINUE:
                verdict = Verdict.YIELD
            self._verdict, self.waiting_queue = verdict, queue
        except REDIS_ERRORS as error:
            self._next_call_at = dict.fromkeys((False, True), time.monotonic() + ERROR_DELAY)
            self._delivery.context.log_redis_error(error)
        finally:
            self._call_lock.release()

    def _write(self, store: Store, competition: Competition | None) -> tuple[Verdict, str | None]:
        """Run the script, with the checkpoint if that has changed."""
        number, latest = next(self._numbers), (self._state, self.progress)
        properties = None if latest == self._saved else self.build_properties()
        has_state = bool(self._state.data) if self._state else self._has_initial_state
        # A run from the start proves nothing: the job may crash after its loop each time.
        has_advanced = self._loaded_state is not None and self.has_progressed
        tag = self._delivery.reservation.tag
        reply = store.checkpoint(
            tag, number, self._task_id, properties, competition, has_state, has_advanced
        )
        self._saved = latest
        return reply

    def _is_past_last_yield(self) -> bool:
        """Return False if the job has not got past its last yield, or ignores its state. It would never finish."""
        has_started_over = self._initial.has_yielded and self._loaded_state is None
        return not has_started_over and self._state != self._loaded_state

    def _get_competition(self) -> Competition | None:
        """Return what Redis needs in order to make the job yield, or None if the job is not ready to."""
        # A job works at least as long as it has needed to catch up, so that yields cannot multiply its run time.
        slice_end = self._catch_up_time + max(self._time_slice, self._catch_up_time)
        if self._get_elapsed() < slice_end or not self._is_past_last_yield():
            return None
        context = self._delivery.context
        return Competition(
            self._time_slice,
            context.control_log.queues,
            context.info.strategy,
            across_queues=context.info.priority_across_queues,
        )

    def _get_stop_verdict(self, can_resume: bool) -> Verdict | None:
        """Return the verdict by which the job must stop at this checkpoint, if any."""
        must_stop = can_resume if self._verdict is Verdict.YIELD else self._verdict in INTERRUPTIONS
        return self.interrupted_by or (self._verdict if must_stop else None)

    def _interrupt_if_told(self, can_resume: bool) -> None:
        """Raise if the job must stop."""
        if (
            (verdict := self._get_stop_verdict(can_resume))
            and self._may_interrupt()
            and not is_ending()
        ):
            self.interrupted_by = verdict
            self.close()  # If the task catches this, a later state would count the interrupted work as done.
            error_class, text = INTERRUPTIONS[verdict]
            raise error_class(text)

    # What the delivery calls

    @property
    def has_progressed(self) -> bool:
        """Whether the job's next run would begin further on than this one, which has not started over."""
        has_started_over = bool(self._initial.state) and self._loaded_state is None
        return not has_started_over and self._state not in (None, self._loaded_state or NO_STATE)

    def get_latest(self) -> Checkpoint:
        """Return the latest checkpoint, whether Redis has it or not."""
        if (state := self._state) is None:
            return self._initial._replace(progress=self.progress, run_time=None)
        data, content_type, encoding = state
        if data and self._serializer != upstream.get_unsigned_serializer(self._serializer):
            content_type, encoding, signed = dumps(state.decode(), self._serializer)
            data = ensure_bytes(signed)
        text, is_locked = b64encode(data).decode(), self._is_locked
        return Checkpoint(text, content_type, encoding, self.progress, is_locked=is_locked)

    def build_properties(self, run_time: float | None = None, **changes: object) -> str:
        """Return the latest checkpoint for the job's record. *run_time* marks the job as one that has yielded."""
        latest = self.get_latest()._replace(run_time=run_time)
        latest = latest._replace(has_soft_timed_out=self._delivery.has_soft_timed_out)
        if self.has_progressed and BACKOFF_SINCE_PROPERTY in self._delivery.envelope["properties"]:
            changes[BACKOFF_SINCE_PROPERTY] = None
        return encode_properties(self._delivery.envelope, latest, **changes)

    def note_start(self) -> None:
        """Record that a job which has yielded runs again. If it fails now, its next run is a new attempt.

        Also tells Redis whether a job under a lock has a state, with which it would keep that lock.
        """
        if self._initial.has_yielded or self._initial.is_locked:
            # The first checkpoint or the job's end saves this too.
            with suppress(*REDIS_ERRORS), self._delivery.slot.stores.acquire() as store:
                self._write(store, None)

    def flush(self) -> None:
        """Make sure that Redis has the latest checkpoint. Only the job's slot may call this."""
        if (self._state, self.progress) != self._saved:
            self._delivery.slot.call_with_retry(lambda store: self._write(store, None))

    def close(self) -> None:
        """Ignore further checkpoints, which a thread or a coroutine that outlives the job may make."""
        with self._lock:
            self._is_closed = True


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
    """Return whether an exception is an interruption, or a group with one, as a ``TaskGroup`` raises."""
    members = () if isinstance(error, Exception) else getattr(error, "exceptions", ())
    return isinstance(error, JobInterrupted) or any(map(is_interruption, members))


def is_resumable(task: Task) -> bool:
    """Return a task's ``resumable`` option. Raise ImproperlyConfigured for an invalid one."""
    value = getattr(task, "resumable", False)
    if not isinstance(value, bool):
        raise invalid_setting(f"{task.name}: resumable", value, "must be True or False")
    return value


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
