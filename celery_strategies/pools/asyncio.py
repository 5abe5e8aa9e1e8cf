"""Slots on the event loop of the worker, for thousands of ``async def`` tasks at once.

A slot is a greenlet: the same loop, and Celery's own code, as in all other slots. Wherever that has to wait, for Redis
or for a task, it leaves the thread to the event loop until then. Ordinary tasks run in threads.
"""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio import AbstractEventLoop, Future
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeVar

from billiard.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from greenlet import GreenletExit, getcurrent, greenlet

from celery_strategies.broker.connect import REPLY_TIMEOUT, Stores
from celery_strategies.broker.connection import Link
from celery_strategies.ipc.wakeup import Bell
from celery_strategies.pools import coroutines
from celery_strategies.pools.base import ROOM
from celery_strategies.pools.tasks import NEVER, TaskSlot
from celery_strategies.pools.threads import EndablePool, EndableSlot

Value = TypeVar("Value")

#: Connections that all slots share to fetch, and threads that store results.
CONNECTIONS = 4


def wait(awaitable: Awaitable[Value]) -> Value:
    """Wait in a slot, while the event loop goes on."""
    future = asyncio.ensure_future(awaitable)
    until(future)
    return future.result()


def until(future: Future[Any]) -> None:
    """Wait in a slot until a future is done, however it ends."""
    if not future.done():
        here: Any = getcurrent()
        future.add_done_callback(lambda _: here.switch())
        here.parent.switch()


def wait_up_to(seconds: float, future: Future[Any]) -> Any:
    """Wait in a slot for a future, which becomes None if it has no result after so many seconds."""
    timer = future.get_loop().call_later(seconds, set_once, future, None)
    try:
        return wait(future)
    finally:
        timer.cancel()


def set_once(future: Future[Any], value: Any) -> None:
    """Give a future its result, unless it has one."""
    if not future.done():
        future.set_result(value)


class LoopQueue:
    """A queue for which slots wait."""

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._waiting: deque[Future[Any]] = deque()

    def put(self, item: Any) -> None:
        """Give an item to the slot that waits longest."""
        while self._waiting:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(item)
                return
        self._items.append(item)

    def get(self, seconds: float | None = None) -> Any:
        """Return the next item; None if there is none for so long."""
        if self._items:
            return self._items.popleft()
        turn: Future[Any] = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        item = wait(turn) if seconds is None else wait_up_to(seconds, turn)
        if item is None:
            with suppress(ValueError):  # put() may have passed over it.
                self._waiting.remove(turn)
        return item


class LoopLink(Link):
    """A connection to Redis for which slots wait."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        super().__init__(lambda: wait(asyncio.to_thread(connect)))

    def read(self) -> Any:
        # A part of a reply is enough: the rest is on its way.
        if not self.connection._parser._reader.has_data():
            # A number: asyncio describes whatever else it does not know yet, which takes long.
            loop, socket = asyncio.get_running_loop(), self.connection._sock.fileno()
            ready: Future[Any] = loop.create_future()
            loop.add_reader(socket, set_once, ready, True)
            try:
                if not wait_up_to(REPLY_TIMEOUT, ready):
                    raise TimeoutError("Redis does not answer")
            finally:
                loop.remove_reader(socket)
        return super().read()


class LoopBell(Bell):
    """A bell for which slots wait."""

    def __init__(self, loop: AbstractEventLoop, bell: Bell) -> None:
        super().__init__(bell.reader, bell.writer)
        self._rings = LoopQueue()
        loop.call_soon_threadsafe(loop.add_reader, self.reader, self._on_ring)

    def _on_ring(self) -> None:
        if self.hear():
            self._rings.put(True)

    def wait(self, seconds: float) -> bool:
        return bool(self._rings.get(seconds))


class TaskThreads:
    """Threads for ordinary tasks. Unlike those of an executor, they do not outlive the worker."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[..., Any], Any]] = SimpleQueue()
        self._idle = 0  # Only the event loop counts.

    def start(self, target: Callable[..., Any], args: Any) -> Future[Any]:
        """Call *target* in a thread."""
        future: Future[Any] = asyncio.get_running_loop().create_future()
        self._calls.put((future, target, args))
        if self._idle:
            self._idle -= 1
        else:
            threading.Thread(target=self._run, name="Task", daemon=True).start()
        return future

    def _run(self) -> None:
        while True:
            self._call(*self._calls.get())

    def _call(self, future: Future[Any], target: Callable[..., Any], args: Any) -> None:
        value = error = None
        try:
            value = target(*args)
        except BaseException as raised:
            error = raised
        future.get_loop().call_soon_threadsafe(self._end, future, value, error)

    def _end(self, future: Future[Any], value: Any, error: BaseException | None) -> None:
        self._idle += 1
        if error is None:
            set_once(future, value)
        elif not future.done():
            future.set_exception(error)


task_threads = TaskThreads()


def has_ended(task: asyncio.Task[Any], end: float) -> bool:
    """Wait in a slot for a task; return whether it has ended by then (seconds since 1970)."""
    ended: Future[Any] = task.get_loop().create_future()
    task.add_done_callback(lambda _: set_once(ended, True))
    return bool(wait_up_to(end - time.time(), ended))


class AsyncSlot(EndableSlot):
    """A slot on the event loop."""

    #: What it runs, if that is a coroutine.
    job: coroutines.Job | None = None
    #: What it waits for, if that runs in a thread.
    thread: Future[Any] | None = None

    def run(self) -> None:
        coroutines.waiter.set(self.wait_for)
        super().run()

    def sleep(self, seconds: float) -> None:
        wait(asyncio.sleep(seconds))

    def call(self, request: Any, target: Callable[..., Any], args: Any) -> Any:
        if not coroutines.is_async(request.task):
            self.thread = task_threads.start(target, args)
            try:
                return wait(self.thread)
            finally:
                self.thread = None
        try:
            return target(*args)
        except GreenletExit:
            return None  # Whoever ended it has told the request.
        finally:
            self.job = None

    def wait_for(self, job: coroutines.Job) -> Any:
        """Return the result of a task. Its time limits cancel it; after the hard one it is left alone."""
        self.job, task = job, job.start()
        soft, hard = self.table.soft[self.number], self.table.hard[self.number]
        if min(soft, hard) > NEVER:
            until(task)
            return job.result()
        if soft < hard and not has_ended(task, soft):
            job.cancel(SoftTimeLimitExceeded())
        if not has_ended(task, hard):
            task.cancel()
            raise TimeLimitExceeded(self.time_limit())
        return job.result()

    def terminate(self) -> None:
        thread = self.thread
        if self.job is not None:
            self.job.cancel(GreenletExit())
        elif thread is not None and self.table.stopping[0]:
            # Nobody can end a thread, but it ends with the process.
            thread.get_loop().call_soon_threadsafe(set_once, thread, None)


class AsyncPool(EndablePool):
    """``strategies_pool = "asyncio"``."""

    def on_start(self) -> None:
        self.loop = coroutines.life.start()
        # For asyncio.to_thread() in tasks.
        self.loop.set_default_executor(ThreadPoolExecutor(max(ROOM, 2 * self.limit), "Task"))
        super().on_start()

    def open_stores(self) -> Stores:
        self.shared.idle = LoopBell(self.loop, self.shared.idle)
        backend: Any = self.app.backend
        backend.store_result = self.leave_to_thread(backend.store_result)
        return Stores(self.shared.connection, CONNECTIONS, LoopLink, LoopQueue())

    def leave_to_thread(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that does not hold up the event loop if a slot calls it."""
        threads = ThreadPoolExecutor(CONNECTIONS, "Result")

        def call(*args: Any, **kwargs: Any) -> Any:
            if getcurrent().parent is None:  # no slot
                return function(*args, **kwargs)
            return wait(self.loop.run_in_executor(threads, partial(function, *args, **kwargs)))

        return call

    def start_slot(self, number: int) -> TaskSlot:
        slot = AsyncSlot(self.runner, number)
        self.loop.call_soon_threadsafe(lambda: greenlet(slot.run).switch())
        return slot

    def tend(self) -> None:
        super().tend()
        coroutines.life.check()
