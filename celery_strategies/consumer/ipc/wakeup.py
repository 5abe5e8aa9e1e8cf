"""A pipe that wakes one waiter at a time, across processes, threads and greenlets."""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress

from celery_strategies.consumer.ipc.files import read_nowait
from celery_strategies.consumer.system import ExclusiveWaiter, wait_readable


class WakeupPipe:
    """Wake one waiter for each notification. A notification without a waiter ends the next wait at once.

    A notification is one byte. Only one thread of a process polls the pipe, so a thousand greenlets do not all wake for
    one byte. On Linux the kernel wakes only one of several processes. Each process needs an instance of its own.
    """

    def __init__(self, fds: tuple[int, int]) -> None:
        """Attach to *fds*, and make both ends non-blocking."""
        self.fds = self.reader, self.writer = fds
        for fd in self.fds:
            os.set_blocking(fd, False)
        self._poll_lock = threading.Lock()
        self._waiter = ExclusiveWaiter(self.reader)

    def notify(self, count: int = 1) -> None:
        """Wake up to *count* waiters."""
        with suppress(BlockingIOError):  # A full pipe already wakes every waiter.
            for _ in range(count):
                # The kernel wakes one process for each write. Eventlet's os.write() would block on a full pipe.
                os.writev(self.writer, [b"."])

    def wait(self, timeout: float) -> bool:
        """Sleep for up to *timeout* seconds, and return whether the caller received a notification."""
        deadline = time.monotonic() + timeout
        if not self._poll_lock.acquire(timeout=timeout):
            return False
        try:
            self._waiter.wait(max(0.0, deadline - time.monotonic()))
            return self.drain()
        finally:
            self._poll_lock.release()

    def drain(self, count: int = 1) -> bool:
        """Consume up to *count* notifications without waiting, and return whether there were any."""
        return bool(read_nowait(self.reader, count))

    def is_pending(self) -> bool:
        """Return whether a notification is unread, without consuming it."""
        return wait_readable([self.reader], 0)
