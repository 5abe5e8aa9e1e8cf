"""The files that the processes of one worker share, and each process's handles on them."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from celery_strategies.broker.models import WorkerInfo
from celery_strategies.ipc.control_log import ControlLog
from celery_strategies.ipc.table import SlotTable
from celery_strategies.ipc.wakeup import WakeupPipe
from celery_strategies.system import create_anonymous_file


@dataclass(frozen=True)
class WorkerConfig:
    """What a process needs to join a worker. The constructor creates the shared files. Can be pickled."""

    #: New for each start, so that a restarted worker does not inherit its predecessor's reservations.
    worker_id: str
    info: WorkerInfo
    task_names: tuple[str, ...]
    table_capacity: int
    table_fd: int = field(default_factory=create_anonymous_file)
    control_log_fd: int = field(default_factory=create_anonymous_file)
    slot_wakeup_fds: tuple[int, int] = field(default_factory=os.pipe)
    sidecar_wakeup_fds: tuple[int, int] = field(default_factory=os.pipe)

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """The file descriptors that a new process must inherit, with the same numbers."""
        return self.table_fd, self.control_log_fd, *self.slot_wakeup_fds, *self.sidecar_wakeup_fds


class SharedState:
    """One process's handles on the slot table, the control log and the wakeup pipes."""

    def __init__(self, config: WorkerConfig) -> None:
        self.config = config
        self.worker_id = config.worker_id
        self.info = config.info
        self.table = SlotTable(config.table_capacity, config.task_names, config.table_fd)
        self.control_log = ControlLog(self.table, config.control_log_fd)
        self.slot_wakeup = WakeupPipe(config.slot_wakeup_fds)
        self.sidecar_wakeup = WakeupPipe(config.sidecar_wakeup_fds)
