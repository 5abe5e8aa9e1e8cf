"""Wake one of those who wait, across processes, threads and greenlets."""

from __future__ import annotations

import os
import select
import threading
import time

#: The kernel wakes only one of the processes that wait. Pythons that were built for old systems, such as conda-forge's,
#: do not have its name, select.EPOLLEXCLUSIVE.
EXCLUSIVE = 1 << 28


def read_now(file: int, most: int) -> bytes:
    """Return up to *most* bytes that can be read without waiting, which os.read() of eventlet does not."""
    data = bytearray(most)
    try:
        return bytes(data[: os.readv(file, [data])])
    except BlockingIOError:
        return b""


class Bell:
    """Each ring wakes one of those who wait; if nobody does, the next one need not wait.

    A ring is a byte in a pipe. In a process only one thread at a time waits for the pipe, the others for their turn,
    so a thousand greenlets do not wake for one byte. Of several processes the kernel wakes one, where it can (Linux).
    """

    def __init__(self, reader: int | None = None, writer: int | None = None) -> None:
        if reader is None or writer is None:
            reader, writer = os.pipe()
        self.reader, self.writer = reader, writer
        os.set_blocking(reader, False)
        os.set_blocking(writer, False)
        self._turn = threading.Lock()
        self._poll: tuple[int, select.epoll] | None = None

    def ring(self, times: int = 1) -> None:
        """Wake one who waits, or as many as *times* says."""
        try:
            for _ in range(times):
                # The kernel wakes one process for each write. eventlet's own os.write() would wait for room.
                os.writev(self.writer, [b"."])
        except BlockingIOError:
            pass  # So many rings wait already that nobody will sleep.

    def wait(self, seconds: float) -> bool:
        """Sleep until it rings, or for so long; return whether it rang for the caller."""
        end = time.monotonic() + seconds
        if not self._turn.acquire(timeout=seconds):
            return False
        try:
            self._poll_for(max(0.0, end - time.monotonic()))
            return self.hear()
        finally:
            self._turn.release()

    def hear(self, most: int = 1) -> bool:
        """Take up to *most* rings without waiting; return whether there was one."""
        return bool(read_now(self.reader, most))

    def _poll_for(self, seconds: float) -> None:
        if not hasattr(select, "epoll"):  # Greenlets and macOS have none.
            select.select([self.reader], [], [], seconds)
            return
        # A process must not use the one of its parent.
        if self._poll is None or self._poll[0] != os.getpid():
            epoll = select.epoll()
            epoll.register(self.reader, select.EPOLLIN | EXCLUSIVE)
            self._poll = os.getpid(), epoll
        self._poll[1].poll(seconds)
