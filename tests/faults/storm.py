"""Jobs under load, processes that are killed meanwhile, and what becomes of each job.

For the soak test and ``benchmarks/kills.py``.
"""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from tests.faults.conftest import get_child_pids, get_sidecar_pids
from tests.support.project import LOG, make_app
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until
from tests.support.worker import Worker

#: What can be killed: a part of a worker, all of one as if its machine were gone, or the broker.
KINDS = ("child", "main process", "container", "pulse", "Redis")
#: For how many seconds a pulse has to know Redis before it says that others are dead, or that its own worker is.
STEADY, AWAKE = 7, 2
#: Seconds after a kill until no more jobs are sent, if something still waits.
CALM = 15
SLOTS = 3
#: How many jobs of each queue wait or run.
OPEN = {"jobs": 12, "ordered": 5}


class Attempt(NamedTuple):
    """A job that has begun: where, and when."""

    pid: int
    thread: str
    time: float


@dataclass
class Kill:
    """One kill, and how many seconds later each job that ran there began again."""

    kind: str
    time: float
    again: dict[str, float] = field(default_factory=dict)


class Storm:
    """Some workers with jobs to do, among them numbered ones of a queue with a single active consumer.

    *folder* is for the logs of workers, *pools* has a name for each worker. The broker has to keep its data.
    """

    def __init__(
        self,
        folder: Path,
        broker: RedisServer,
        log: RedisServer,
        pools: tuple[str, ...],
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        self.folder, self.broker, self.log = folder, broker, log
        self.settings = {
            "broker_url": broker.url,
            "strategies_single_active_consumer": ["ordered"],
            **(settings or {}),
        }
        self.app = make_app(log.url, self.settings)
        self.chance = random.Random()
        self.sent: dict[str, int] = {"jobs": 0, "ordered": 0}
        self.open: set[str] = set()  # jobs that have not ended yet
        self.attempts: dict[str, Attempt] = {}  # the last one of each job
        self.latest: dict[tuple[int, str], str] = {}  # the last job of each slot
        self.running: dict[tuple[int, str], str] = {}  # also what ran when its process was killed
        self.killed: dict[int, Kill] = {}  # by process
        self.kills: list[Kill] = []
        #: What must not be: jobs that ran again though nobody had killed them, and numbers out of order.
        self.repeated: list[str] = []
        self.disordered: list[str] = []
        self._read, self._number = 0, 0
        #: Workers, and since when their pulses know Redis.
        self.workers = {self.start(pool): time.time() for pool in pools}
        for worker in self.workers:
            wait_until(worker.is_ready, "all workers are ready", 60)

    def start(self, pool: str) -> Worker:
        """Start a worker."""
        return Worker(
            self.folder,
            self.log.url,
            self.settings,
            "ordered,jobs",
            pool=pool,
            slots=SLOTS,
            project="tests.faults.project",
            wait=False,
        )

    # Jobs

    def work(self) -> None:
        """Read what the jobs have written, and see that there are always some."""
        self.follow()
        for queue, most in OPEN.items():
            for _ in range(most - sum(name.startswith(queue) for name in self.open)):
                self.sent[queue] += 1
                name = f"{queue}:{self.sent[queue]}"
                self.open.add(name)
                self.send(queue, name)

    def send(self, queue: str, name: str) -> None:
        """Send a job."""
        self.app.send_task("timed", (name, self.chance.uniform(0, 0.2)), queue=queue)

    def follow(self) -> None:
        """Read what the jobs have written."""
        entries: Any = self.log.client.lrange(LOG, self._read, -1)
        self._read += len(entries)
        for entry in entries:
            name, what, pid, thread, when = entry.split()
            if what == "begins":
                self.running[int(pid), thread] = name
                self.begin(name, Attempt(int(pid), thread, float(when)))
                continue
            self.running.pop((int(pid), thread), None)
            if what == "ends":
                self.open.discard(name)

    def begin(self, name: str, new: Attempt) -> None:
        """Look whether a job may begin."""
        old, self.attempts[name] = self.attempts.get(name), new
        if old is not None:
            kill = self.killed.get(old.pid)
            if kill is not None and self.latest.get((old.pid, old.thread)) == name:
                kill.again[name] = new.time - kill.time
            elif "+" not in name:  # Who is killed while it publishes its next try does so again.
                self.repeated.append(name)
        self.latest[new.pid, new.thread] = name
        queue, number = name.split(":")
        if queue == "ordered":
            if int(number) not in (self._number + 1, self._number if old else 0):
                self.disordered.append(name)
            self._number = int(number)
        if self.kills and self.kills[-1].kind == "Redis" and new.time > self.kills[-1].time:
            self.kills[-1].again.setdefault("next", new.time - self.kills[-1].time)

    # Kills

    def kill(self, kind: str) -> None:
        """Kill something that works, start it again if nobody else does, and wait until what it ran runs again."""
        self._kill(kind)
        kill = self.kills[-1]

        def is_mended() -> bool:
            # In the end without new jobs: urgent ones may hold up others for as long as they come.
            (self.work if time.time() < kill.time + CALM else self.follow)()
            if kind == "Redis":
                return bool(kill.again)
            return not any(
                self.attempts[name].pid in self.killed for name in self.open & {*self.attempts}
            )

        wait_until(is_mended, f"all goes on after the kill of: {kind}", 60)

    def _kill(self, kind: str) -> None:
        if kind == "Redis":
            self.kills.append(Kill(kind, time.time()))
            self.broker.restart(signal.SIGKILL)
            self.workers = dict.fromkeys(self.workers, time.time())
            return
        worker = self._victim(kind)
        main, pulses = worker.process.pid, get_sidecar_pids(worker)
        if kind == "pulse":
            pids = pulses
            self.workers[worker] = time.time()
        elif kind == "child":
            pids = [self.chance.choice(get_child_pids(worker))]
        else:
            os.kill(main, signal.SIGSTOP)  # It starts nothing more.
            pids = [pid for pid in worker.processes() if kind == "container" or pid not in pulses]
        kill = Kill(kind, time.time())
        self.kills.append(kill)
        self.killed.update(dict.fromkeys(pids, kill))
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        if main in pids:
            worker.process.wait()
            del self.workers[worker]
            self.workers[self.start(worker.pool)] = time.time()

    def _victim(self, kind: str) -> Worker:
        """Return a worker that is ready, and whose loss others can notice: kills come one at a time."""

        def find() -> list[Worker]:
            self.work()
            now = time.time()
            ready = [worker for worker in self.workers if worker.is_ready()]
            if kind == "child":
                return [worker for worker in ready if worker.pool == "prefork"]
            steady = [worker for worker in ready if now - self.workers[worker] > STEADY]
            if kind == "container" and len(steady) < 2:
                return []
            return [worker for worker in ready if now - self.workers[worker] > AWAKE]

        return self.chance.choice(wait_until(find, "workers are ready", 60))

    # The end

    def finish(self) -> set[str]:
        """Wait until all jobs have ended, and return those that have not: they are lost."""
        with suppress(AssertionError):
            wait_until(lambda: self.follow() or not self.open, timeout=30)
        return self.open

    def close(self) -> None:
        """End all workers."""
        for worker in self.workers:
            worker.close()
        self.app.close()
