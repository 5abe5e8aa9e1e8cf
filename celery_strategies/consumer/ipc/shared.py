"""The files that the processes of one worker share, and each process's handles on them."""

from __future__ import annotations

import logging
import os
import time
from dataclasses import dataclass, field

from celery_strategies.broker.connection import ConnectFailed, ResponseError
from celery_strategies.broker.models import WorkerInfo
from celery_strategies.consumer.ipc.control_log import ControlLog
from celery_strategies.consumer.ipc.dormancy import Dormancy
from celery_strategies.consumer.ipc.runs import RunLog, create_run_files
from celery_strategies.consumer.ipc.table import SlotTable
from celery_strategies.consumer.ipc.wakeup import WakeupPipe
from celery_strategies.consumer.system import create_anonymous_file
from celery_strategies.settings import WorkerPlacement

logger = logging.getLogger(__name__)

#: The shortest time between two log lines of one worker about one kind of Redis error, in seconds.
ERROR_LOG_INTERVAL = 60


@dataclass(frozen=True)
class WorkerConfig:
    """What a process needs to join a worker. The constructor creates the shared files. Can be pickled."""

    #: New for each start, so that a restarted worker does not inherit its predecessor's reservations.
    worker_id: str
    info: WorkerInfo
    task_names: tuple[str, ...]
    table_capacity: int
    placement: WorkerPlacement = field(default_factory=WorkerPlacement)
    #: The tasks whose jobs a fetch may ack.
    prompt_tasks: tuple[str, ...] = ()
    table_fd: int = field(default_factory=create_anonymous_file)
    control_log_fd: int = field(default_factory=create_anonymous_file)
    run_fds: tuple[int, int] = field(default_factory=create_run_files)
    slot_wakeup_fds: tuple[int, int] = field(default_factory=os.pipe)
    sidecar_wakeup_fds: tuple[int, int] = field(default_factory=os.pipe)
    dormancy_fds: tuple[int, int] = field(default_factory=os.pipe)

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """The file descriptors that a new process must inherit, with the same numbers."""
        files = self.table_fd, self.control_log_fd, *self.run_fds
        return *files, *self.slot_wakeup_fds, *self.sidecar_wakeup_fds, *self.dormancy_fds


class SharedState:
    """One process's handles on the slot table, the control log, the run log and the wakeup pipes."""

    def __init__(self, config: WorkerConfig) -> None:
        """Attach to the files and pipes of *config*, whose descriptors must be open in this process."""
        self.config = config
        self.worker_id = config.worker_id
        self.info = config.info
        self.table = SlotTable(config.table_capacity, config.task_names, config.table_fd)
        self.control_log = ControlLog(self.table, config.control_log_fd)
        self.runs = RunLog(self.table, config.run_fds)
        self.slot_wakeup = WakeupPipe(config.slot_wakeup_fds)
        self.sidecar_wakeup = WakeupPipe(config.sidecar_wakeup_fds)
        self.dormancy = Dormancy(self.table, config.dormancy_fds, self.sidecar_wakeup)

    def log_redis_error(self, error: Exception) -> None:
        """Log a refused call or a failed attempt to connect, unless any process of the worker has recently done so.

        The loss of a connection is not logged, because the next attempt usually succeeds.
        """
        worker = self.table.worker
        now = time.monotonic()
        if isinstance(error, ConnectFailed) and now > worker.next_connect_log_at:
            worker.next_connect_log_at = now + ERROR_LOG_INTERVAL
        elif isinstance(error, ResponseError) and now > worker.next_error_log_at:
            worker.next_error_log_at = now + ERROR_LOG_INTERVAL
        else:
            return
        logger.warning("Cannot fetch jobs: %s", str(error).rstrip("."))
