"""The functions with which a long job saves its state, and at which it can be interrupted."""

from __future__ import annotations

from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sized,
)
from typing import Any, Generic, TypeVar

from celery import Task
from kombu.serialization import prepare_accept_content

from celery_strategies.broker.models import Checkpoint
from celery_strategies.errors import CheckpointError
from celery_strategies.execution import upstream
from celery_strategies.execution.checkpointer import DONE, Checkpointer, read_state
from celery_strategies.execution.coroutines import directly_called_request
from celery_strategies.execution.current import get_current_delivery
from celery_strategies.execution.delivery import TaskDelivery
from celery_strategies.upstream import task_stack
from celery_strategies.utils import is_number

T = TypeVar("T")


def checkpoint(state: object, progress: float | None = None) -> Awaitable[None]:
    """Save the running job's state and progress, and let the job be interrupted here.

    The call raises if the job was cancelled, if its worker is shutting down, or if the job has had its time slice and
    must give way to another. In the last two cases, the task is called again later with the same arguments, and
    `last_checkpoint()` returns this state. The exception is not an `Exception`, so `except Exception` lets it pass.
    `finally` blocks run, and open transactions are rolled back: call this only when the work so far is committed.

    A call takes at most one round trip to Redis. Beyond ten calls a second, most take none, and their state is saved by
    a later call or when the job stops. Under a stock worker, in eager mode and in a direct call, nothing is saved and
    the job is never interrupted.

    Args:
        state: What the job needs in order to go on, such as a page number. The task's serializer must turn it into at
            most 64 KiB. With None, the job has nothing to resume from, so it can be cancelled but never yields.
        progress: A fraction from 0 to 1, for commands and the dashboard. By default, it stays as it is.

    Returns:
        An object that an `async def` task should await. Otherwise the event loop does not wait for Redis, and an
        interruption comes one checkpoint later.

    Raises:
        CheckpointError: The state is too large or cannot be serialized, or the progress is not such a fraction.

    Example:
        ```python
        @app.task
        def export(account, pages):
            for page in range(last_checkpoint(default=0), pages):
                write(account, page)
                checkpoint(page + 1, progress=(page + 1) / pages)
        ```
    """
    if progress is not None and not (is_number(progress) and 0 <= progress <= 1):
        raise CheckpointError(f"checkpoint: progress = {progress!r}: must be a number from 0 to 1")
    return _get_checkpointer().save(state, progress)


def last_checkpoint(default: Any = None) -> Any:
    """Return the state of the running job's last `checkpoint()`, which may be from an earlier run of the job.

    A job has such a state after it has yielded, after a retry or a `Backoff`, and when it runs again after a crash. The
    state has been through the task's serializer, as its arguments have: JSON turns a tuple into a list.

    Args:
        default: The result if the job has no state.

    Raises:
        CheckpointError: The state cannot be decoded, or its signature is wrong.
    """
    state = _get_checkpointer().load()
    return default if state is None else state


class checkpointed(Generic[T]):  # noqa: N801  # Used like a function, as enumerate is.
    """Iterate with a `checkpoint()` after each item, and skip the items that earlier runs of the job have finished.

    Use it with `for` or `async for`. A job has one state, so it can have only one such loop, and no other checkpoints.
    `itertools.chain` and `itertools.product` join several loops into one.

    Args:
        items: An iterable or an asynchronous iterable. Without `key`, each run must get the same items in the same
            order, because the state is the number of finished items.
        key: Returns a value that increases from item to item, such as a primary key. The state is then the value of the
            last finished item, so items may come and go between two runs.
        total: The number of items, for the progress. By default their `len()`, if they have one.

    Raises:
        CheckpointError: This is the job's second such loop, or the keys do not increase.

    Example:
        ```python
        for user in checkpointed(User.objects.order_by("pk"), key=lambda user: user.pk):
            send_newsletter(user)
        ```
    """

    def __init__(
        self,
        items: Iterable[T] | AsyncIterable[T],
        key: Callable[[T], Any] | None = None,
        total: int | None = None,
    ) -> None:
        self._items, self._key, self._total = items, key, total
        #: The number and the position of the latest item. A position is the item's key, or else its number.
        self._count = 0
        self._position: Any = None

    def __iter__(self) -> Iterator[T]:
        items: Any = self._items
        self._begin(may_count=True)
        for item in items:
            if self._advance(item):
                yield item
                self._save()

    async def __aiter__(self) -> AsyncIterator[T]:
        items: Any = self._items
        # Django refuses the query behind a queryset's len() in a coroutine.
        self._begin(may_count=not isinstance(items, AsyncIterable))
        async for item in items if isinstance(items, AsyncIterable) else _to_async(items):
            if self._advance(item):
                yield item
                await self._save()

    def _begin(self, *, may_count: bool) -> None:
        """Read where the job's last run has stopped."""
        checkpointer = _get_checkpointer()
        if checkpointer.has_loop:
            raise CheckpointError(
                "checkpointed: a job can have only one such loop, because it has only one state. "
                "Join the loops with itertools.chain() or itertools.product()"
            )
        checkpointer.has_loop = True
        self._finished = _to_tuples(checkpointer.load())
        if self._total is None and may_count and isinstance(self._items, Sized):
            self._total = len(self._items)

    def _advance(self, item: T) -> bool:
        """Move on to an item, and return whether it is still to be done."""
        self._count += 1
        position = _to_tuples(self._key(item)) if self._key else self._count
        if self._count > 1 and not position > self._position:
            raise CheckpointError(
                f"checkpointed: key {position!r} follows {self._position!r}: the keys must increase"
            )
        self._position = position
        return self._finished is None or position > self._finished

    def _save(self) -> Awaitable[None]:
        """Record that the latest item is done."""
        return checkpoint(
            self._position, min(1, self._count / self._total) if self._total else None
        )


def _to_tuples(key: Any) -> Any:
    """Make a key of several values comparable with its saved copy, in which JSON has turned tuples into lists."""
    return tuple(map(_to_tuples, key)) if isinstance(key, (list, tuple)) else key


async def _to_async(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items of an ordinary iterable."""
    for item in items:
        yield item


class LocalCheckpointer:
    """The checkpoints of a call that no slot runs. They last only as long as the call."""

    has_loop = False

    def __init__(self, request_id: int = 0, state: object = None) -> None:
        self._state = state
        #: The ``id()`` of the call's request. A recursive call gets a copy of its caller's attributes.
        self.request_id = request_id

    def save(self, state: object, progress: float | None) -> Awaitable[None]:
        """Remember the state."""
        self._state = state
        return DONE

    def load(self) -> object:
        """Return the last state, or None."""
        return self._state


def _get_checkpointer() -> Checkpointer | LocalCheckpointer:
    """Return the current job's checkpointer, unless the caller is in a task that the job has called or applied."""
    delivery, request = get_current_delivery(), directly_called_request.get()
    if request is None:
        if isinstance(delivery, TaskDelivery) and not upstream.is_nested(delivery.request.task):
            return delivery.get_checkpointer()
        if task_stack.top is None:
            return LocalCheckpointer()
        request = task_stack.top.request
    local = vars(request).get("_checkpointer")
    if local is None or local.request_id != id(request):
        state = None if delivery or task_stack.top is None else _read_stock_state(task_stack.top)
        local = vars(request)["_checkpointer"] = LocalCheckpointer(id(request), state)
    return local


def _read_stock_state(task: Task) -> object:
    """Return the state of a job that a stock worker has taken over, as in a rollback. It must not start over."""
    saved = Checkpoint.from_envelope({"properties": task.request.get("properties") or {}})
    if not saved or not saved.state or upstream.is_nested(task):
        return None
    accept = prepare_accept_content(task.app.conf.accept_content)
    return read_state(saved, str(task.request.id), accept or ())
