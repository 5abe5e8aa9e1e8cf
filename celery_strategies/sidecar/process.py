"""Start, supervise and stop the sidecar, from the worker's main process."""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from celery_strategies.broker.models import LockState
from celery_strategies.ipc.notices import LogNotice, NoticeReader
from celery_strategies.ipc.table import WorkerState
from celery_strategies.sidecar.context import SidecarConfig

logger = logging.getLogger(__name__)

#: The shortest time between two starts, in seconds. A machine that is out of memory needs time to recover.
RESTART_INTERVAL = 1
#: Seconds after which a sidecar that does not exit, because Redis is not responding, is killed.
EXIT_TIMEOUT = 2
#: Like ``python -m``, but searches the working directory last: a project's ``email.py`` must not hide the library.
PROGRAM = "import sys; sys.path.sort(key=lambda p: not p); from celery_strategies.sidecar.main import main; main()"


class SidecarProcess:
    """A running sidecar. The constructor starts the process."""

    def __init__(self, config: SidecarConfig, worker: WorkerState) -> None:
        self._config = config
        self._worker = worker
        self._lock = threading.Lock()
        self._stopped = False
        #: Called with the worker's lock state whenever that changes.
        self.on_lock_state: Callable[[LockState], None] | None = None
        self._start()

    def supervise(self) -> None:
        """Handle the sidecar's notices, resume the process if it was suspended, and restart it if it has exited."""
        if not self._lock.acquire(blocking=False):
            return  # Another thread is supervising.
        try:
            if not self._stopped:
                self._handle_notices()
                if self._process.poll() is None:
                    self._process.send_signal(signal.SIGCONT)
                else:
                    self._worker.sidecar_started = False
                    if time.monotonic() > self._started_at + RESTART_INTERVAL:
                        self._restart()
        finally:
            self._lock.release()

    def stop(self, request_exit: Callable[[], None]) -> None:
        """Stop supervising, call *request_exit*, and wait for the process. Kill it after ``EXIT_TIMEOUT``."""
        with self._lock:
            if self._stopped:
                return
            self._stopped = True
        request_exit()
        try:
            self._process.wait(EXIT_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._notices.close()

    def _start(self) -> None:
        """Start the process with a new notice pipe, and send it its configuration."""
        self._started_at = time.monotonic()
        read_fd, write_fd = os.pipe()
        try:
            self._process = subprocess.Popen(
                [sys.executable, "-c", PROGRAM],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                pass_fds=(*self._config.inherited_fds, write_fd),
                start_new_session=True,  # Signals from the terminal are meant for the worker.
                env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
            )
        except OSError:
            os.close(read_fd)
            raise
        finally:
            os.close(write_fd)
        self._notices = NoticeReader(read_fd)
        assert self._process.stdin is not None
        # If the process has already been killed, supervise() restarts it.
        with suppress(BrokenPipeError), self._process.stdin as stdin:
            pickle.dump((self._config, write_fd), stdin)

    def _restart(self) -> None:
        """Replace a sidecar that has exited. A failure is logged, and the next supervise() tries again."""
        logger.warning(
            "The sidecar process exited with %s. Restarting it", self._process.returncode
        )
        old_notices = self._notices
        try:
            self._start()
        except OSError as error:
            logger.error("Cannot start the sidecar process: %s. Retrying", error)
        else:
            old_notices.close()

    def _handle_notices(self) -> None:
        """Log the sidecar's log lines, and pass lock states to ``on_lock_state``."""
        for notice in self._notices.receive():
            if isinstance(notice, LogNotice):
                logger.log(notice.level, "%s", notice.message)
            elif self.on_lock_state is not None:
                self.on_lock_state(notice)
