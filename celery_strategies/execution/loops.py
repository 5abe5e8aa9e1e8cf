"""``checkpointed()``: a loop that reports its progress and, in a resumable task, goes on where it has stopped."""

from __future__ import annotations

import hashlib
import json
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Iterator,
    Sequence,
    Sized,
)
from datetime import date, time
from decimal import Decimal
from typing import Any, Generic, TypeVar
from uuid import UUID

from celery_strategies.errors import CheckpointError
from celery_strategies.execution.checkpoints import get_checkpointer
from celery_strategies.execution.querysets import KeysetPaginator, is_queryset

T = TypeVar("T")


class checkpointed(Generic[T]):  # noqa: N801  # Used like a function, as enumerate is.
    """Iterate with a `checkpoint()` after each item. Use it with `for` or `async for`.

    In any task, the loop reports its progress and can be cancelled. In a task with `resumable=True`, it also leaves out
    the items that earlier runs of the job have finished. An item is finished when the loop asks for the next one,
    so do not pass this iterator to anything that reads ahead, such as `batched()` or `Executor.map()`.

    Such a task can have only one of these loops, and no other state. Its items must be one of the following:

    - a Django queryset, which is read in batches in the order of its primary key;
    - a `range`, or a list that is among the task's arguments;
    - any other iterable, together with `key`.

    The position ends with the loop, so a job that is retried after its loop has ended starts over.

    Args:
        items: An iterable or an asynchronous iterable.
        key: Returns a value that identifies an item, and that increases from item to item, such as an id or a file
            name. A job that resumes reads the items again, up to the value of the last finished one.
        total: The number of items, for the progress. By default their `len()`, if they have one. A resumable
            task counts the rows of a queryset itself.
        batch_size: The number of rows that a resumable task reads from a queryset at once.

    Raises:
        CheckpointError: The task is resumable, but this loop could skip items.

    Example:
        ```python
        @app.task(resumable=True)
        def send_newsletter(account):
            for user in checkpointed(User.objects.filter(account=account)):
                send_mail(user)
        ```
    """

    def __init__(
        self,
        items: Iterable[T] | AsyncIterable[T],
        key: Callable[[T], Any] | None = None,
        total: int | None = None,
        batch_size: int = 1000,
    ) -> None:
        self._items: Any = items
        self._key, self._total, self._batch_size = key, total, batch_size
        self._paginator: KeysetPaginator | None = None
        #: The number of items that this run has read, and the position of the latest.
        self._count = 0
        self._position: Any = None
        #: The length of a sequence whose items are counted.
        self._length: int | None = None

    def __iter__(self) -> Iterator[T]:
        for item in self._begin(is_async=False):
            if self._advance(item):
                yield item
                self._save()
            else:  # Restarts the time slice and the timeout, and lets a deploy or a cancel through.
                self._checkpointer.save(self._last_finished_key, None)
        self._checkpointer.end_loop()

    async def __aiter__(self) -> AsyncIterator[T]:
        items = self._begin(is_async=isinstance(self._items, AsyncIterable))
        async for item in items if isinstance(items, AsyncIterable) else _to_async(items):
            if self._advance(item):
                yield item
                await self._save()
            else:
                await self._checkpointer.save(self._last_finished_key, None)
        await self._checkpointer.end_loop()

    def _begin(self, *, is_async: bool) -> Any:
        """Read where the job's last run has stopped, and return the items to read in this one."""
        self._checkpointer = checkpointer = get_checkpointer()
        items = self._items
        if checkpointer.is_resumable and not self._key and is_queryset(items):
            self._paginator = rows = KeysetPaginator(items, self._batch_size)
            rows.position = _to_tuples(checkpointer.begin_loop(rows.description))
            self._earlier_progress = 0 if rows.position is None else checkpointer.progress or 0
            return rows
        # Django refuses the query behind a queryset's len() in a coroutine.
        if self._total is None and not is_async and isinstance(items, Sized):
            self._total = len(items)
        if not checkpointer.is_resumable:
            return items
        if self._key:
            self._last_finished_key = _to_tuples(checkpointer.begin_loop("items with a key"))
            return items
        self._count = checkpointer.begin_loop(_describe(items, checkpointer.arguments)) or 0
        self._length = len(items)
        return items[self._count :]

    def _advance(self, item: T) -> bool:
        """Move on to an item, and return whether it is still to be done."""
        self._count += 1
        if not (self._key and self._checkpointer.is_resumable):
            self._position = self._paginator.position if self._paginator else self._count
            return True
        key = _to_tuples(self._key(item))
        if self._count > 1 and not key > self._position:
            raise CheckpointError(
                f"checkpointed: key {key!r} follows {self._position!r}: the keys must increase"
            )
        self._position = key
        return self._last_finished_key is None or key > self._last_finished_key

    def _save(self) -> Awaitable[None]:
        """Record that the latest item is done."""
        if self._length is not None and self._length != len(self._items):
            raise CheckpointError(
                "checkpointed: the loop must not add items to its list, or remove any"
            )
        if self._paginator:
            # Finished rows may have left the queryset, so only the rest is counted.
            share = min(1, self._count / self._paginator.count)
            progress = self._earlier_progress + (1 - self._earlier_progress) * share
            return self._checkpointer.save(self._position, progress)
        return self._checkpointer.save(
            self._position, min(1, self._count / self._total) if self._total else None
        )


def _describe(items: object, arguments: object) -> str:
    """Return a text that changes if a number no longer identifies the same item. Refuse items that are likely to."""
    if isinstance(items, range):
        return repr(items)
    if not isinstance(items, Sequence) or not _contains(arguments, items):
        raise CheckpointError(
            f"checkpointed: this {type(items).__name__} may have other items when the job resumes, so counting them "
            "could skip some. Pass a queryset, a range or one of the task's own arguments, or else sort the items "
            "and name their key, as in checkpointed(sorted(names), key=str)"
        )
    content = json.dumps(items, default=_to_text, skipkeys=True).encode()
    return f"{len(items)} items with the digest {hashlib.sha256(content).hexdigest()[:16]}"


def _to_text(value: object) -> str | None:
    """Return a value of the types that Kombu adds to JSON as text. The text of other objects may have an address."""
    return str(value) if isinstance(value, (UUID, Decimal, date, time, bytes)) else None


def _contains(value: object, part: object) -> bool:
    """Return whether an object is the very same as *value*, or as anything nested in it."""
    if isinstance(value, dict):
        value = list(value.values())
    return value is part or (
        isinstance(value, (list, tuple)) and any(_contains(each, part) for each in value)
    )


def _to_tuples(key: Any) -> Any:
    """Make a key of several values comparable with its saved copy, in which JSON has turned tuples into lists."""
    return tuple(map(_to_tuples, key)) if isinstance(key, (list, tuple)) else key


async def _to_async(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items of an ordinary iterable."""
    for item in items:
        yield item
