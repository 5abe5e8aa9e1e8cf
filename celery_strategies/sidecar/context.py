"""What the sidecar receives from its worker, and what its duties share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

from kombu import Connection

from celery_strategies.broker.connect import open_store
from celery_strategies.broker.connection import TrackingConnection
from celery_strategies.broker.models import WorkerInfo
from celery_strategies.ipc.control_log import ControlLog
from celery_strategies.ipc.reports import ReportWriter
from celery_strategies.ipc.table import SlotTable
from celery_strategies.ipc.wakeup import WakeupPipe


@dataclass(frozen=True)
class SidecarConfig:
    """The arguments of a sidecar, pickled to its standard input."""

    broker: Connection
    worker_id: str
    info: WorkerInfo
    task_names: tuple[str, ...]
    max_deliveries: int
    table_capacity: int
    table_fd: int
    control_log_fd: int
    slot_wakeup_fds: tuple[int, int]
    sidecar_wakeup_fds: tuple[int, int]

    @property
    def inherited_fds(self) -> tuple[int, ...]:
        """The file descriptors that the sidecar must inherit."""
        return self.table_fd, self.control_log_fd, *self.slot_wakeup_fds, *self.sidecar_wakeup_fds


class SidecarContext:
    """The sidecar's handles on the worker's shared state, and its one Redis connection."""

    def __init__(self, config: SidecarConfig, reports: ReportWriter) -> None:
        self.config = config
        self.reports = reports
        self.table = SlotTable(config.table_capacity, fd=config.table_fd)
        self.control_log = ControlLog(self.table, config.control_log_fd)
        self.slot_wakeup = WakeupPipe(config.slot_wakeup_fds)
        self.sidecar_wakeup = WakeupPipe(config.sidecar_wakeup_fds)
        #: Short enough to renew the lease over a new connection after one has gone silent.
        self.socket_timeout = config.info.stale_after / 3
        self.store = open_store(config.broker, TrackingConnection, self.socket_timeout)
        self.connection = cast("TrackingConnection", self.store.connection)

    @property
    def queue_names(self) -> tuple[str, ...]:
        """The queues that the worker consumes, in rank order."""
        return tuple(queue.name for queue in self.control_log.queues)
