"""Start workers cheaply, find their processes, and measure how long the machine keeps them waiting."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

import psutil
from celery.__main__ import main as celery_main

from tests.support.worker import GREEN_POOLS
from tests.system.checker.events import Journal

#: More workers than any seed starts.
SPARE_PROCESSES = 15
#: In seconds.
SAMPLE_INTERVAL, MIN_STALL = 0.25, 0.01


class Launcher:
    """Turn forks of this process into workers, which saves each worker a second of imports.

    The forks are made in advance, while this process has no threads, connections or Celery app.
    """

    def __init__(self) -> None:
        self._spares: list[tuple[int, int]] = []
        for _ in range(SPARE_PROCESSES):
            reader, writer = os.pipe()
            if not (pid := os.fork()):
                os.dup2(reader, 0)
                for fd in (reader, writer, *(fd for _, fd in self._spares)):
                    os.close(fd)
                self._become_worker()
            os.close(reader)
            self._spares.append((pid, writer))

    def launch(self, arguments: list[str], options: object, log: Path) -> int:
        """Run ``celery`` in the directory of *log*, pass *options* to the project, and return the pid."""
        pid, writer = self._spares.pop()
        with os.fdopen(writer, "w") as pipe:
            json.dump([arguments, options, str(log)], pipe)
        return pid

    def _become_worker(self) -> NoReturn:
        code = 1
        try:
            os.setsid()
            if request := os.read(0, 65536):
                arguments, options, log = json.loads(request)
                os.chdir(Path(log).parent)
                os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644), 1)
                os.dup2(1, 2)
                os.environ["CHECKER_WORKER"] = json.dumps(options)
                os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
                sys.argv = ["celery", *arguments]
                if set(arguments) & set(GREEN_POOLS):  # Monkey-patching must precede the imports.
                    os.execv(sys.executable, [sys.executable, "-m", *sys.argv])
                celery_main()
        except SystemExit as error:
            code = int(bool(error.code))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)


class Monitor:
    """Track the descendants of this process, and record a "stall" for the time that they wait for a CPU."""

    def __init__(self, journal: Journal) -> None:
        #: The seconds of all stalls so far.
        self.stalled = 0.0
        #: The names of the workers by pid. Proxies and servers delay every worker, and have no name.
        self.watched = {os.getpid(): ""}
        self._journal = journal
        #: For each process of the machine, its ancestor among the children of this process, if any.
        self._roots: dict[int, int | None] = {}
        self._lock = threading.Lock()
        threading.Thread(target=self._run, daemon=True).start()

    def find_processes(self) -> dict[int, int]:
        """Return the descendants, including orphans, each with its ancestor among the children of this process."""
        with self._lock:
            pids = set(psutil.pids())
            self._roots = {pid: root for pid, root in self._roots.items() if pid in pids}
            for pid in sorted(pids - self._roots.keys()):
                with suppress(psutil.Error):
                    parent = psutil.Process(pid).ppid()
                    self._roots[pid] = pid if parent == os.getpid() else self._roots.get(parent)
            return {pid: root for pid, root in self._roots.items() if root}

    def _run(self) -> None:
        previous, sampled_at = self._read_waits(), time.time()
        while True:
            time.sleep(SAMPLE_INTERVAL)
            waits, now = self._read_waits(), time.time()
            # Oversleeping reveals what the kernel does not count, such as a paused virtual machine.
            stalls = {"": now - sampled_at - SAMPLE_INTERVAL}
            for (worker, thread), wait in waits.items():
                increase = wait - previous.get((worker, thread), wait)
                stalls[worker] = max(stalls.get(worker, 0), increase)
            for worker, seconds in stalls.items():
                if seconds >= max(MIN_STALL, stalls[""]):
                    self._journal.record("stall", now - seconds, worker=worker)
            self.stalled += min(max(stalls.values()), now - sampled_at)
            previous, sampled_at = waits, now

    def _read_waits(self) -> dict[tuple[str, str], float]:
        """Return the seconds spent on a run queue, by worker and thread. psutil does not report those."""
        waits = {}
        for pid, root in {os.getpid(): os.getpid(), **self.find_processes()}.items():
            if (worker := self.watched.get(root)) is not None:
                with suppress(OSError):
                    for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208
                        if stat := read_proc(f"{pid}/task/{thread}/schedstat"):
                            waits[worker, thread] = int(stat.split()[1]) / 1e9
        return waits


def read_proc(path: str) -> bytes:
    """Return a file under ``/proc``, or nothing if its process has exited. Avoids pathlib, which is slower."""
    with suppress(OSError), open(f"/proc/{path}", "rb", buffering=0) as file:  # noqa: PTH123
        return file.read(4096)
    return b""
