"""What the processes of a worker know of each other without asking: a table in shared memory, and a log of orders."""

from __future__ import annotations

import json
import mmap
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

from celery_strategies.broker.keys import Queue

#: Phases of a slot. ABSENT: there is none of this number. NEW: it has not fetched yet. FETCHED: its job has not begun.
ABSENT, NEW, IDLE, FETCHED, RUNNING, ENDED = range(6)


def nameless_file() -> int:
    """Return a file in memory, where the system has such, that a process can hand to another."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create("strategies", 0)
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


class Table:
    """One row for each slot. Each cell is written by one process only, or by whoever is right at any time.

    *slots* is the highest number of slots, *tasks* the names of those whose starts are counted.
    """

    def __init__(self, slots: int, tasks: Iterable[str] = (), file: int | None = None) -> None:
        self.slots = slots
        self.tasks = {name: place for place, name in enumerate(tasks)}
        self.width = len(self.tasks) + 1
        cells = slots * (8 + self.width) + 8
        self.file = nameless_file() if file is None else file
        if file is None:
            os.truncate(self.file, 8 * cells)
        self._memory = memoryview(mmap.mmap(self.file, 8 * cells))
        self._used = 0

        # Of the worker.
        self.orders = self._column("Q", 1)  # length of the log of orders
        self.watched = self._column("Q", 1)  # 1: the pulse will hear of new messages
        self.found = self._column("Q", 1)  # 1: a slot that was woken has found something
        self.stopping = self._column("Q", 1)  # 1: the worker was told to end
        self.closed = self._column("Q", 1)  # 1: the worker has ended, and the pulse may go
        self.told = self._column("d", 1)  # when it was logged that Redis refuses something

        # Of each slot.
        self.phase = self._column("B", slots)
        self.calls = self._column("Q", slots)  # counts fetches, also over the death of a process
        self.job = self._column("Q", slots)  # number of the reservation that runs, or ran last
        self.start = self._column("d", slots)
        self.soft = self._column("d", slots)  # when its soft time limit is over
        self.hard = self._column("d", slots)
        self.warned = self._column("Q", slots)  # the job whose soft time limit is over
        self.leave = self._column("Q", slots)  # 1: end after this job
        self.counts = self._column("Q", slots * self.width)  # jobs started, by task

    def _column(self, code: Literal["B", "Q", "d"], cells: int) -> memoryview[Any]:
        size = (cells if code == "B" else 8 * cells) + 7 & ~7
        self._used += size
        column = self._memory[self._used - size : self._used].cast(code)
        return column[:cells]

    def may_tell(self) -> bool:
        """Whether to log that Redis refuses something. All processes try again and again; one says so each minute."""
        is_due = time.time() > self.told[0] + 60
        if is_due:
            self.told[0] = time.time()
        return is_due

    def is_idle(self) -> bool:
        """Whether a slot has nothing to do."""
        return IDLE in self.phase.tobytes()

    def present(self) -> int:
        """Return how many slots there are."""
        return self.slots - self.phase.tobytes().count(ABSENT)

    def works(self) -> bool:
        """Whether a slot has begun to fetch, or none was wanted yet. False if they die as they start."""
        return max(self.phase) > NEW or not (self.present() or self.calls[0])

    def busy(self) -> int:
        """Return how many slots have a message."""
        phases = self.phase.tobytes()
        return phases.count(FETCHED) + phases.count(RUNNING) + phases.count(ENDED)

    def totals(self) -> dict[str, int]:
        """Return how many jobs of each task have started."""
        counts = self.counts.tolist()
        return {name: sum(counts[place :: self.width]) for name, place in self.tasks.items()}

    def outcome(self, slot: int, job: int) -> Literal["done", "back", "ran"]:
        """Say what a slot has done with a job that it holds: ended it, not begun it, or neither."""
        if self.job[slot] != job or self.phase[slot] == FETCHED:
            return "back"
        return "done" if self.phase[slot] in (ENDED, IDLE) else "ran"

    def jobs(self, worker: str) -> dict[str, str]:
        """Return which messages are "done" and which "ran" when the worker ended, by tag. No other had begun."""
        return {
            f"{worker}:{slot}:{job}": outcome
            for slot, job in enumerate(self.job.tolist())
            if job and (outcome := self.outcome(slot, job)) != "back"
        }


class Orders:
    """What the main process tells all slots and the pulse, also those that start later: lines of JSON in a file."""

    def __init__(self, table: Table, file: int | None = None) -> None:
        self.file = nameless_file() if file is None else file
        self._length = table.orders
        self._followed = 0
        self._turn = threading.Lock()
        #: The queues that the worker reads, in list order, and what is special about each, by its name.
        self.queues: tuple[Queue, ...] = ()
        self.options: dict[str, Mapping[str, Any]] = {}

    def add(self, **order: Any) -> None:
        """Tell everybody something. For the main process."""
        line = json.dumps(order).encode() + b"\n"
        os.pwrite(self.file, line, self._length[0])
        self._length[0] += len(line)

    def follow(self, obey: Callable[[dict[str, Any]], None]) -> None:
        """Call *obey* with each order that is new to this process. Other threads wait until it is done."""
        if self._followed == self._length[0]:
            return
        with self._turn:
            data = os.pread(self.file, self._length[0] - self._followed, self._followed)
            for line in data.splitlines():
                order = json.loads(line)
                if "read" in order or "drop" in order:
                    self._change_queues(order)
                obey(order)
            self._followed += len(data)

    def _change_queues(self, order: Mapping[str, Any]) -> None:
        name = order.get("drop") or order["read"][0]
        queues = [queue for queue in self.queues if queue.name != name]
        if "read" in order:
            queues.insert(order["place"], Queue(*order["read"]))
            self.options[name] = order["options"]
        self.queues = tuple(queues)
