"""Run ``async def`` tasks on one event loop for each process.

Celery's tracer takes a task's return value as the result. :func:`wrap_async_task` makes the tracer wait for the
coroutine instead.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
import threading
import time
import traceback
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from inspect import iscoroutine, iscoroutinefunction
from typing import Any

from celery import Task
from celery.app.task import Context
from celery.exceptions import Reject
from celery.utils.log import get_logger
from kombu.utils.compat import detect_environment

from celery_strategies.errors import StrategiesError
from celery_strategies.publishing.blocks import HiddenBlocks
from celery_strategies.publishing.parents import JobScope
from celery_strategies.publishing.wrappers import has_own_call, list_layers, unwrap
from celery_strategies.upstream import worker as upstream
from celery_strategies.upstream.app import has_context_stacks, task_stack
from celery_strategies.values import get_task_option
from celery_strategies.worker.execution import django
from celery_strategies.worker.execution.current import current_delivery
from celery_strategies.worker.execution.threads import start_task_thread

logger = get_logger(__name__)


#: Seconds that lifespans have to finish when the process stops.
LIFESPAN_EXIT_TIMEOUT = 5
#: Seconds for which a task may block the event loop before a warning is logged.
BLOCKING_THRESHOLD = 0.5

_current_coroutine: ContextVar[CoroutineJob | None] = ContextVar("current_coroutine", default=None)
#: Set in the coroutine of a task that a job has called directly. Celery pops the call's request before that runs.
direct_call: ContextVar[tuple[Task, Context] | None] = ContextVar("direct_call", default=None)


class PendingCall:
    """What ``checkpoint()`` and ``settle_cost()`` return. Awaiting it waits for their call to Redis."""

    def __init__(
        self, call: asyncio.Future[None] | None = None, then: Callable[[], None] = lambda: None
    ) -> None:
        self._call = call
        self._then = then

    def __await__(self) -> Generator[Any]:
        if self._call is not None:
            yield from self._call
            self._then()


DONE = PendingCall()


class CoroutineJob:
    """A task's coroutine, as a handle for the slot that waits for it."""

    def __init__(self, coroutine: Coroutine[object, object, object], name: str) -> None:
        """Start the process's event loop if necessary, raising any lifespan's error. The coroutine is not started."""
        self.loop = event_loop.start()
        self._coroutine = coroutine
        self._name = name
        self._cancel_reason: BaseException | None = None
        #: Whether the coroutine has returned or raised without having been cancelled.
        self.has_finished = False
        #: Whether the slot has stopped waiting. The cleanup after a hard time limit, for example, runs after that.
        self.is_over = False
        #: Functions that publish the coroutine's retries.
        self.deferred_retries: list[Callable[[], object]] = []

    def start(self) -> asyncio.Task[object]:
        """Schedule the coroutine. Must be called in the event loop's thread."""
        self._task = self.loop.create_task(self._run(), name=self._name)
        self._task.add_done_callback(self._on_done)
        return self._task

    def _on_done(self, task: asyncio.Task[object]) -> None:
        """Record the end of the asyncio task. Closing avoids a warning if that was cancelled before it started."""
        self.has_finished = self._cancel_reason is None and not task.cancelled()
        self._coroutine.close()

    async def _run(self) -> object:
        """Await the coroutine, turning the exceptions that would stop the event loop into a cancellation."""
        _current_coroutine.set(self)
        try:
            if django.is_active():
                return await django.run_with_own_connections(self._coroutine)
            return await self._coroutine
        except (SystemExit, KeyboardInterrupt) as error:
            self._cancel_reason = error
            raise asyncio.CancelledError from None

    def cancel(self, reason: BaseException) -> None:
        """Cancel the coroutine from any thread. :meth:`result` then raises *reason*."""
        self._cancel_reason = reason
        self.loop.call_soon_threadsafe(self._cancel_task)

    def _cancel_task(self) -> None:
        """Cancel the asyncio task. Runs in the event loop's thread."""
        self._task.cancel()

    def result(self) -> object:
        """Return the result of the finished coroutine, or raise its exception."""
        if self._task.cancelled():
            default = concurrent.futures.CancelledError("the coroutine was cancelled")
            raise self._cancel_reason or default
        return self._task.result()

    def finish(self) -> None:
        """Mark the job as over, and publish its retries. If that fails, raise Reject, as ``Task.retry()`` does."""
        self.is_over = True
        try:
            while self.deferred_retries:
                self.deferred_retries.pop(0)()
        except Exception as error:
            raise Reject(error, requeue=False) from error

    def log_ignored(self, call: str) -> None:
        """Log a call that would have given the job a second outcome."""
        logger.warning("Ignoring %s of task %s, because the job has ended", call, self._name)


def defer_retry(publish: Callable[[], object]) -> bool:
    """Inside a job's coroutine, leave *publish* to the slot and return True. Publishing would block the event loop."""
    job = _current_coroutine.get()
    if job is not None and job.is_over:
        job.log_ignored("retry()")
    elif job is not None:
        job.deferred_retries.append(publish)
    return job is not None


def bind_to_job[T](function: Callable[[], T]) -> Callable[[], T]:
    """Wrap a function so that it sees the caller's current job, task and request in any thread."""
    with upstream.copy_stacks_to_context():
        return partial(copy_context().run, function)


def run_blocking(job: CoroutineJob) -> object:
    """Start a job and block until its result. An exception in this thread, such as a soft time limit, cancels it."""
    # A signal handler may raise at any line. Inside threading.Event.wait(), that can leave the event's lock held, and
    # both threads would hang. So this thread asks the task whether it is done, and a plain lock only ends its sleep.
    wakeup = threading.Lock()
    wakeup.acquire()
    task: asyncio.Task[object] | None = None

    def start_once() -> None:
        nonlocal task
        if task is None:
            task = job.start()
            task.add_done_callback(lambda _: wakeup.release())

    while True:
        try:
            job.loop.call_soon_threadsafe(start_once)
            while task is None or not task.done():
                # If another thread receives a signal, Python runs the handler only when this thread wakes.
                wakeup.acquire(timeout=0.1)
            break
        except BaseException as error:
            # The exception may have prevented the start, and only a task that exists can be cancelled.
            job.loop.call_soon_threadsafe(start_once)
            job.cancel(error)
    return job.result()


#: How the current slot starts a job and waits for its result.
job_runner: ContextVar[Callable[[CoroutineJob], object]] = ContextVar(
    "job_runner", default=run_blocking
)


def wrap_async_task(task: Task) -> None:
    """Make Celery's tracer wait for an ``async def`` task. Direct callers still get the coroutine.

    A task class with its own ``__call__`` gets the coroutine too, unless it has ``awaited_by_worker``: running the
    coroutine there is how apps use ``async def`` on stock workers.
    """
    attribute = upstream.get_function_attribute(task)
    function = getattr(task, attribute)
    if "strategies_async" in vars(task) or not has_async_function(task):
        return
    if not is_awaited_by_worker(task):
        _refuse_coroutine_results(type(task))
        return
    upstream.install_context_storage(task)
    for name in ("update_state", "replace"):
        _ignore_once_over(task, name)
    dump_model = upstream.get_model_dumper(task, list_layers(function))

    @wraps(function)
    def run(*args: object, **kwargs: object) -> object:
        """Return the coroutine's result to the tracer, and the coroutine itself to any other caller."""
        coroutine = function(*args, **kwargs)
        if not iscoroutine(coroutine):
            return coroutine
        if task.request.called_directly or has_context_stacks():
            if not current_delivery.get():
                return coroutine
            return _await_direct_call(coroutine, task, Context(args=args, kwargs=kwargs))
        job = CoroutineJob(coroutine, f"{task.name}[{task.request.id}]")
        try:
            with upstream.copy_stacks_to_context():
                return dump_model(job_runner.get()(job))
        finally:
            job.finish()

    vars(task).update({attribute: run, "strategies_async": iscoroutinefunction(function)})


async def _await_direct_call[T](
    coroutine: Coroutine[object, object, T], task: Task, request: Context
) -> T:
    """Await the coroutine of a task that a job has called, so that its checkpoints are not taken for the job's."""
    outer = direct_call.get()
    direct_call.set((task, request))
    try:
        return await coroutine
    finally:
        direct_call.set(outer)


def _ignore_once_over(task: Task, method_name: str) -> None:
    """Make a method of a task do nothing if a coroutine calls it for its own job, and that job has ended."""
    method = getattr(task, method_name)

    @wraps(method)
    def call_unless_over(*args: Any, **kwargs: Any) -> object:
        job = _current_coroutine.get()
        task_id = args[0] if args else kwargs.get("task_id")
        is_for_other_job = isinstance(task_id, str) and task_id != task.request.id
        if job is None or not job.is_over or is_for_other_job:
            return method(*args, **kwargs)
        job.log_ignored(f"{method_name}()")
        return asyncio.sleep(0) if iscoroutinefunction(method) else None

    vars(task)[method_name] = call_unless_over


def has_async_function(task: Task) -> bool:
    """Return whether a task's function is ``async def``, possibly behind a decorator, as with ``pydantic=True``."""
    function = getattr(task, upstream.get_function_attribute(task))
    return iscoroutinefunction(function) or iscoroutinefunction(unwrap(function))


def is_awaited_by_worker(task: Task) -> bool:
    """Return False if the app's own ``__call__`` gets a task's coroutine."""
    return get_task_option(task, "awaited_by_worker", False) or not has_own_call(task.__class__)


def _refuse_coroutine_results(task_class: type[Task]) -> None:
    """Make a job fail if its class's ``__call__`` returns the coroutine. Celery would report a success."""
    call = task_class.__call__
    if hasattr(call, "refuses_coroutines"):
        return

    @wraps(call)
    def call_and_check(task: Task, *args: object, **kwargs: object) -> object:
        """Return the result of the class's own method, which for a direct caller may be a coroutine."""
        is_job = not task.request.called_directly and task_stack.top is task
        result = call(task, *args, **kwargs)
        if is_job and iscoroutine(result):
            result.close()
            raise StrategiesError(
                f"__call__ of task {task.name} has returned a coroutine without running it. "
                "Set awaited_by_worker = True on the task or its class"
            )
        return result

    vars(call_and_check)["refuses_coroutines"] = True
    task_class.__call__ = call_and_check  # type: ignore[method-assign,assignment]


def is_async(task: Task) -> bool:
    """Return whether :func:`wrap_async_task` has found an ``async def`` function without a synchronous decorator."""
    return getattr(task, "strategies_async", False)


def lifespan[Lifespan: Callable[[], AsyncGenerator[None]]](function: Lifespan) -> Lifespan:
    """Register setup and teardown of a resource that all `async def` tasks of a process share.

    Args:
        function: An asynchronous generator function with one `yield`. The code before the `yield` runs on the event
            loop before the first `async def` task. If that code raises, the task fails, and the next task tries again.
            The code after the `yield` runs when the process stops, and has 5 seconds.

    Returns:
        The function, unchanged.

    Example:
        ```python
        @lifespan
        async def http_client():
            global client
            async with httpx.AsyncClient() as client:
                yield
        ```
    """
    event_loop.lifespans.append(asynccontextmanager(function))
    return function


class _GreenEventLoop(asyncio.SelectorEventLoop):
    """An event loop whose thread is a greenlet of gevent or eventlet.

    All greenlets see it as their running loop. So an executor's thread passes its result with
    ``call_soon()``, which would not wake the loop, and ``asyncio.to_thread()`` would never return.
    """

    _own_thread: threading.Thread | None = None

    def run_forever(self) -> None:
        """Run the loop, and note in which thread."""
        self._own_thread = threading.current_thread()
        super().run_forever()

    def call_soon(self, *args: Any, **options: Any) -> asyncio.Handle:  # type: ignore[override]
        """Schedule a callback, and wake the loop if the caller is another thread."""
        if threading.current_thread() is self._own_thread:
            return super().call_soon(*args, **options)
        return self.call_soon_threadsafe(*args, **options)


class EventLoopThread:
    """The event loop of a process, which runs in a daemon thread inside the registered lifespans."""

    def __init__(self) -> None:
        """Start nothing yet, and arrange for a forked child to forget its parent's loop."""
        self.lifespans: list[Callable[[], AbstractAsyncContextManager[None]]] = []
        self._reset()
        if hasattr(os, "register_at_fork"):  # On Windows, stock workers import this module too.
            os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        """Return to the state before the first start. A forked child does not inherit the loop's thread."""
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        #: When the loop was sent a callback that has not run yet.
        self._probe_sent_at: float | None = None
        self._has_warned = False

    def start(self) -> asyncio.AbstractEventLoop:
        """Return the running event loop. The first call starts it, enters the lifespans and raises their errors."""
        with self._lock:
            if self._loop is None:
                is_green = detect_environment() != "default"
                loop = _GreenEventLoop() if is_green else asyncio.new_event_loop()
                self._thread = start_task_thread(loop.run_forever, "Event loop")
                self._stopping = asyncio.Event()
                entered: concurrent.futures.Future[None] = concurrent.futures.Future()
                self._exited = asyncio.run_coroutine_threadsafe(self._run_lifespans(entered), loop)
                try:
                    concurrent.futures.wait((entered, self._exited), return_when="FIRST_COMPLETED")
                    if not entered.done():
                        self._exited.result()
                except BaseException:
                    loop.call_soon_threadsafe(loop.stop)
                    raise
                self._loop = loop
                self._probe_sent_at = None
            return self._loop

    def is_current(self) -> bool:
        """Return whether the caller runs in the event loop's thread."""
        return self._loop is not None and threading.current_thread() is self._thread

    async def _run_lifespans(self, entered: concurrent.futures.Future[None]) -> None:
        """Enter all lifespans, resolve *entered*, and exit them on stop. Libraries require one task for both."""
        current_delivery.set(None)  # The first job may have started the loop.
        async with AsyncExitStack() as stack:
            stack.enter_context(HiddenBlocks())
            stack.enter_context(JobScope(None))
            for create_context in self.lifespans:
                await stack.enter_async_context(create_context())
            entered.set_result(None)
            await self._stopping.wait()

    def check_blocking(self) -> float:
        """Return for how many seconds the event loop has been blocked, and log the task and line of code responsible.

        Call this periodically from another thread.
        """
        loop = self._loop
        sent_at = self._probe_sent_at
        now = time.monotonic()
        if loop is None:
            return 0
        if sent_at is None:
            self._probe_sent_at = now
            self._has_warned = False
            loop.call_soon_threadsafe(setattr, self, "_probe_sent_at", None)
            return 0
        if now - sent_at > BLOCKING_THRESHOLD and not self._has_warned:
            self._has_warned = True
            task = asyncio.current_task(loop)
            frame = sys._current_frames()[self._thread.ident or 0]
            logger.warning(
                "%s blocks the event loop: use asyncio.to_thread() for this:\n%s",
                task and task.get_name(),
                "".join(traceback.format_stack(frame, 1)),
            )
        return now - sent_at

    def stop(self) -> None:
        """Exit the lifespans and stop the event loop, if it was started."""
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.call_soon_threadsafe(self._stopping.set)
            try:
                self._exited.result(LIFESPAN_EXIT_TIMEOUT)
            except Exception:
                logger.exception("A @lifespan function failed while the process was stopping")
            loop.call_soon_threadsafe(loop.stop)

    def close(self) -> None:
        """Stop the event loop, and free its resources. Only a process that goes on running needs that."""
        loop = self._loop
        self.stop()
        if loop is not None:
            self._thread.join(LIFESPAN_EXIT_TIMEOUT)
            if not loop.is_running():
                loop.close()


event_loop = EventLoopThread()
