"""The main process's handle on a prefork child. Nothing here needs Redis."""

from __future__ import annotations

import math
import os
import signal
import threading
import time
from io import FileIO

from billiard.process import BaseProcess

from celery_strategies.ipc.table import Phase, SlotTable
from celery_strategies.pools.requests import DetachedJob

#: Seconds between SIGTERM and SIGKILL after a hard time limit.
KILL_GRACE_PERIOD = 0.1


class Child:
    """Observe and signal one child. Thread-safe. A job is identified as in ``SlotState.job``.

    Args:
        process: The started process.
        table: The worker's slot table.
        index: The child's row in the table.
        message_fd: The file to which the child writes the message of each job that it starts.
    """

    def __init__(self, process: BaseProcess, table: SlotTable, index: int, message_fd: int) -> None:
        self.process = process
        self.state = table.slots[index]
        self._table = table
        self.index = index
        self._message_fd: int | None = message_fd
        #: Reentrant, because Celery's signal handlers terminate jobs.
        self._lock = threading.RLock()
        self._kill_at = math.inf
        #: The main process's request for the job ``job_id``.
        self.job: DetachedJob | None = None
        self.job_id = 0
        #: The last signal that was sent to end a job, by job.
        self.sent_signal: dict[int, int] = {}
        #: The hard time limit that the child's last job has exceeded, in seconds.
        self.exceeded_time_limit: float | None = None
        #: Whether the child's exit was reported to its job's request, and what that raised.
        self.exit_reported = False
        self.report_error: Exception | None = None

    def is_alive(self) -> bool:
        """Return whether the process is running."""
        with self._lock:
            return self.process.is_alive()

    def open_sentinel(self) -> FileIO | None:
        """Return a file of the caller's own that becomes readable when the process exits, or None if it has."""
        with self._lock:
            return FileIO(os.dup(self.process.sentinel)) if self.is_alive() else None

    def is_running(self, job_id: int) -> bool:
        """Return whether the child is running this job, or was when it died."""
        return self._table.phases[self.index] == Phase.RUNNING and self.state.job == job_id

    def read_message(self, job_id: int) -> bytes | None:
        """Return the message of a job, or None if the child is not running that job."""
        with self._lock:
            if self._message_fd is None or not self.is_running(job_id):
                return None
            message = os.pread(self._message_fd, self.state.message_size, 0)
        # The child may have overwritten the file during the read.
        return message if self.is_running(job_id) else None

    def signal_job(self, job_id: int, signum: int) -> bool:
        """Send a signal if the child is still running this job, and return whether it was."""
        with self._lock:
            if not self.is_alive():
                return False
            pid = self.process.pid
            # Suspend the child, so that it cannot move on to the next job between the check and the signal.
            os.kill(pid, signal.SIGSTOP)
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            is_running = self.is_running(job_id)
            if is_running:
                self.sent_signal = {job_id: signum}
                if signum == signal.SIGUSR1:
                    self.state.soft_timeout_job = job_id
                os.kill(pid, signum)
            os.kill(pid, signal.SIGCONT)
            return is_running

    def enforce_time_limits(self) -> None:
        """Send SIGUSR1 after the job's soft time limit. After the hard one, send SIGTERM and then SIGKILL."""
        state, job_id, now = self.state, self.state.job, time.monotonic()
        with self._lock:
            if now > self._kill_at:
                self.send_signal(signal.SIGKILL)
            elif self.exceeded_time_limit is not None or not self.is_running(job_id):
                return
            elif now > state.hard_deadline:
                state.should_stop = (
                    True  # Even if the task survives SIGTERM, no other job may meet the SIGKILL.
                )
                if self.signal_job(job_id, signal.SIGTERM):
                    self.exceeded_time_limit, self._kill_at = (
                        state.time_limit,
                        now + KILL_GRACE_PERIOD,
                    )
            elif now > state.soft_deadline and state.soft_timeout_job != job_id:
                state.soft_timeout_job = job_id
                self.send_signal(signal.SIGUSR1)

    def send_signal(self, signum: int) -> None:
        """Signal the process, unless it has exited."""
        with self._lock:
            if self.is_alive():
                os.kill(self.process.pid, signum)

    def close(self) -> None:
        """Wait for the process to exit, and free its message file."""
        with self._lock:
            self.process.join()
            if self._message_fd is not None:
                os.truncate(
                    self._message_fd, 0
                )  # Children that were forked later keep the file open.
                os.close(self._message_fd)
                self._message_fd = None
