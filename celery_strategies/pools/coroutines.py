"""Run tasks that are coroutine functions (``async def``), on the one event loop of a process.

Celery's tracer calls a task and takes what that returns for its result. :func:`adapt` has it wait for the coroutine
instead. That is all that Celery lacks; it holds for Celery 5.6 and 5.7.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from functools import wraps
from inspect import iscoroutinefunction
from typing import Any, TypeVar

from celery._state import _task_stack  # type: ignore[attr-defined]
from celery.utils.log import get_logger
from celery.utils.threads import get_ident

logger = get_logger(__name__)

Lifespan = TypeVar("Lifespan", bound=Callable[[], AsyncGenerator[None, None]])

#: Seconds that shared clients have to close.
CLOSING = 5
#: Seconds after which a task is named that blocks the event loop.
BLOCKED = 0.5

#: In a coroutine: the thread or greenlet that waits for it. What Celery knows of the current task is there.
_waiting: ContextVar[object] = ContextVar("waiting", default=None)


class Job:
    """The coroutine of a task, for whoever waits for it outside of the event loop."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], name: str) -> None:
        self.loop = life.start()
        self._coroutine, self._name = coroutine, name
        self._reason: BaseException | None = None

    def start(self) -> asyncio.Task[Any]:
        """Start it. Called on the event loop."""
        self._task = self.loop.create_task(self._run(), name=self._name)
        return self._task

    async def _run(self) -> Any:
        try:
            return await self._coroutine
        except (SystemExit, KeyboardInterrupt) as error:
            self._reason = error  # For these asyncio would end its loop.
            raise asyncio.CancelledError from None

    def cancel(self, reason: BaseException) -> None:
        """Cancel the coroutine; once it has ended, *reason* is its error."""
        self._reason = reason
        self.loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        self._task.cancel()

    def result(self) -> Any:
        """Return the result of a coroutine that has ended, or raise its error."""
        if self._task.cancelled():
            raise self._reason or concurrent.futures.CancelledError("the coroutine was cancelled")
        return self._task.result()


def wait(job: Job) -> Any:
    """Return the result of a job. What interrupts this thread, such as a soft time limit, cancels it."""
    ended = threading.Event()

    def start() -> None:
        job.start().add_done_callback(lambda _: ended.set())

    job.loop.call_soon_threadsafe(start)
    while not ended.is_set():
        try:
            # A signal may have come to another thread: Python hears of it once this one wakes.
            ended.wait(0.1)
        except BaseException as error:
            job.cancel(error)
    return job.result()


#: How the current thread waits for a job.
waiter: ContextVar[Callable[[Job], Any]] = ContextVar("waiter", default=wait)


def adapt(task: Any) -> None:
    """Have Celery's tracer wait for a task that is a coroutine function. Whoever else calls it gets the coroutine."""
    # With autoretry_for, Celery has put its own function around it.
    name = "_orig_run" if hasattr(task, "_orig_run") else "run"
    function = getattr(task, name)
    if not iscoroutinefunction(function):
        return
    # So that the coroutine, which runs elsewhere, finds the current task and its request.
    _task_stack.__ident_func__ = task.request_stack.__ident_func__ = _current

    @wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        coroutine = function(*args, **kwargs)
        if task.request.called_directly or _waiting.get() is not None:
            return coroutine
        token = _waiting.set(get_ident())
        try:
            return waiter.get()(Job(coroutine, f"{task.name}[{task.request.id}]"))
        finally:
            _waiting.reset(token)

    setattr(task, name, run)
    task.strategies_async = True


def is_async(task: Any) -> bool:
    """Whether a task is a coroutine function."""
    return getattr(task, "strategies_async", False)


def _current() -> object:
    return _waiting.get() or get_ident()


def lifespan(function: Lifespan) -> Lifespan:
    """Open what all ``async def`` tasks of a process share, such as an HTTP client, and close it at the end.

    Decorates an asynchronous generator function: the code before its ``yield`` runs on the event loop before the first
    such task, the code after it runs when the process ends. If it fails, so does the task; the next one tries again.
    """
    life.parts.append(asynccontextmanager(function))
    return function


class Life:
    """The event loop of a process, in a thread of its own, and what lives as long."""

    def __init__(self) -> None:
        self.parts: list[Callable[[], Any]] = []
        self._forget()
        os.register_at_fork(after_in_child=self._forget)

    def _forget(self) -> None:
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None

    def start(self) -> asyncio.AbstractEventLoop:
        """Return the event loop; the first call of a process starts it."""
        with self._lock:
            if self._loop is None:
                loop = asyncio.new_event_loop()
                self._thread = threading.Thread(
                    target=loop.run_forever, name="Event loop", daemon=True
                )
                self._thread.start()
                self._ending = asyncio.Event()
                begun: concurrent.futures.Future[None] = concurrent.futures.Future()
                self._ended = asyncio.run_coroutine_threadsafe(self._live(begun), loop)
                try:
                    concurrent.futures.wait((begun, self._ended), return_when="FIRST_COMPLETED")
                    if not begun.done():
                        self._ended.result()  # It raises what went wrong.
                except BaseException:
                    loop.call_soon_threadsafe(loop.stop)
                    raise
                self._loop, self._asked, self._has_turned = loop, 0.0, True
            return self._loop

    async def _live(self, begun: concurrent.futures.Future[None]) -> None:
        # One task for all of it: what is opened in one must not be closed in another.
        async with AsyncExitStack() as stack:
            for part in self.parts:
                await stack.enter_async_context(part())
            begun.set_result(None)
            await self._ending.wait()

    def check(self) -> None:
        """Say who keeps the event loop from all others. Call it often."""
        loop, now = self._loop, time.monotonic()
        if loop is None:
            return
        if self._has_turned:
            self._asked, self._has_turned = now, False
            loop.call_soon_threadsafe(setattr, self, "_has_turned", True)
        elif now - self._asked > BLOCKED:
            self._asked = math.inf  # Once is enough.
            task, frame = asyncio.current_task(loop), sys._current_frames()[self._thread.ident or 0]
            where = "".join(traceback.format_stack(frame, 1))
            logger.warning(
                "%s blocks the event loop: use asyncio.to_thread() for this:\n%s",
                task and task.get_name(),
                where,
            )

    def end(self) -> None:
        """Close what the tasks have shared, if a task has run."""
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.call_soon_threadsafe(self._ending.set)
            try:
                self._ended.result(CLOSING)
            except Exception:
                logger.exception("A function with @lifespan has failed at the end of the process")
            loop.call_soon_threadsafe(loop.stop)


life = Life()
