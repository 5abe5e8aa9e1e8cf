"""An append-only log of commands from the main process. Slots and the sidecar replay it, even if they start later."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple, TypeAlias

from celery_strategies.broker.models import QueueOptions, QueueSpec
from celery_strategies.ipc.files import create_anonymous_file, decode_frames, encode_frame
from celery_strategies.ipc.table import SlotTable


class AddQueue(NamedTuple):
    """Consume a queue at a position in the rank order, or update its options."""

    queue: QueueSpec
    options: QueueOptions
    position: int


class RemoveQueue(NamedTuple):
    """Stop consuming a queue."""

    name: str


class RevokeTasks(NamedTuple):
    """Discard the jobs with these task ids."""

    task_ids: list[str]


class RevokeStamps(NamedTuple):
    """Discard the jobs with these stamped headers."""

    stamps: Mapping[str, object]


class UpdateTask(NamedTuple):
    """Change the limits of a task, as the ``rate_limit`` and ``time_limit`` commands do."""

    name: str
    rate_limit: str | float | None
    time_limit: float | None
    soft_time_limit: float | None


class SetEvents(NamedTuple):
    """Turn task events on or off."""

    enabled: bool


ControlCommand: TypeAlias = (
    AddQueue | RemoveQueue | RevokeTasks | RevokeStamps | UpdateTask | SetEvents
)


class ControlLog:
    """One process's view of the log.

    Args:
        table: Holds the size of the log, so that checking for new commands needs no system call.
        fd: The file of an existing log. By default a new log is created.
    """

    def __init__(self, table: SlotTable, fd: int | None = None) -> None:
        self.fd = create_anonymous_file() if fd is None else fd
        self._worker = table.worker
        self._offset = 0
        self._lock = threading.Lock()
        #: The queues to consume, in rank order, as of the last replay.
        self.queues: tuple[QueueSpec, ...] = ()
        self.options: dict[str, QueueOptions] = {}

    def broadcast(self, command: ControlCommand) -> None:
        """Append a command. Only the main process may call this."""
        frame = encode_frame(command)
        os.pwrite(self.fd, frame, self._worker.control_log_size)
        self._worker.control_log_size += len(frame)

    def replay(self, apply: Callable[[ControlCommand], None]) -> None:
        """Call *apply* with each command that this process has not seen. Other threads wait until that is done."""
        if self._offset == self._worker.control_log_size:
            return
        with self._lock:
            data = os.pread(self.fd, self._worker.control_log_size - self._offset, self._offset)
            for command in decode_frames(data)[0]:
                self._update_queues(command)
                apply(command)
            self._offset += len(data)

    def _update_queues(self, command: ControlCommand) -> None:
        """Apply a command to ``queues`` and ``options``, if it concerns them."""
        if isinstance(command, AddQueue):
            queues = [queue for queue in self.queues if queue.name != command.queue.name]
            queues.insert(command.position, command.queue)
            self.options[command.queue.name] = command.options
            self.queues = tuple(queues)
        elif isinstance(command, RemoveQueue):
            self.queues = tuple(queue for queue in self.queues if queue.name != command.name)
