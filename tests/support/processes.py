"""Start, measure and end the workers of a fleet, for tests and benchmarks."""

from __future__ import annotations

import os
import signal
import subprocess
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil


class ProcessTree:
    """A program and all of its descendants, also those that have lost their parent or have left its session.

    Its output is appended to *log*. *options* are those of ``subprocess.Popen``.
    """

    def __init__(
        self, command: Sequence[str], log: Path, env: Mapping[str, str], **options: Any
    ) -> None:
        self._mark = uuid.uuid4().hex
        with log.open("a") as output:
            streams: dict[str, Any] = {
                "stdin": subprocess.DEVNULL,
                "stdout": output,
                "stderr": output,
            }
            self.process = subprocess.Popen(
                command,
                env={**env, "PROCESS_TREE": self._mark},
                start_new_session=True,
                **streams | options,
            )

    def find_pids(self) -> list[int]:
        """Return the processes that are alive."""
        found = []
        for pid in psutil.pids():
            # The process may have exited, or belong to another user.
            with suppress(psutil.Error, OSError):
                if psutil.Process(pid).environ().get("PROCESS_TREE") == self._mark:
                    found.append(pid)
        return found

    def close(self) -> None:
        """Kill all processes. That takes several passes if one forks meanwhile."""
        while pids := self.find_pids():
            send_signal(pids, signal.SIGKILL)
        self.process.kill()
        self.process.communicate()


def send_signal(pids: Iterable[int], signum: int) -> None:
    """Signal those of the processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)


def get_cpu_time(*pids: int) -> float:
    """Return the seconds of user and system CPU of all threads of some processes.

    This is Linux's ``clock_getcpuclockid``. The times of psutil have steps of 10 ms, more than an idle worker uses.
    """
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def count_wakeups(*pids: int) -> int:
    """Return how often all threads of some processes have gone to sleep. Needs Linux.

    A thread that has ended is not counted, because Linux no longer has its figure.
    """
    count = 0
    for pid in pids:
        for thread in psutil.Process(pid).threads():
            with suppress(psutil.NoSuchProcess):  # The thread has ended since it was listed.
                count += psutil.Process(thread.id).num_ctx_switches().voluntary
    return count
