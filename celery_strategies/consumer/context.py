"""What all slots of a worker share: the worker's identity in Redis, the slot table, the control log and the sidecar."""

from __future__ import annotations

import logging
import os
import threading
import time
import uuid
from collections.abc import Iterable, Mapping
from contextlib import suppress

from kombu import Connection

from celery_strategies.broker.connect import open_store
from celery_strategies.broker.connection import REDIS_ERRORS
from celery_strategies.broker.models import QueueOptions, QueueSpec, WorkerInfo
from celery_strategies.ipc.control_log import AddQueue, ControlLog, RemoveQueue
from celery_strategies.ipc.table import SlotTable
from celery_strategies.ipc.wakeup import WakeupPipe
from celery_strategies.settings import Settings
from celery_strategies.sidecar.context import SidecarConfig
from celery_strategies.sidecar.process import SidecarProcess

logger = logging.getLogger(__name__)

#: Seconds between two checks of the sidecar by the supervisor thread.
SUPERVISE_INTERVAL = 0.5


class WorkerContext:
    """Register a worker in Redis and start its sidecar. Child processes inherit the context by forking.

    Args:
        broker: The Kombu connection whose Redis server has the queues.
        settings: The worker's validated settings.
        name: The worker's name in ``celery strategies status``.
        max_slots: The largest number of slots that the worker can grow to.
        pool: The name of the Celery pool, if any.
        task_names: The tasks whose starts are counted.
        ack_on_fetch: Whether every job is acked early, so that the fetch can do it and save a call.
    """

    def __init__(
        self,
        broker: Connection,
        settings: Settings,
        *,
        name: str,
        max_slots: int,
        pool: str | None = None,
        task_names: Iterable[str] = (),
        ack_on_fetch: bool = False,
    ) -> None:
        self.broker = broker
        self.settings = settings
        self.ack_on_fetch = ack_on_fetch
        #: New for each start, so that a restarted worker does not inherit its predecessor's reservations.
        self.worker_id = uuid.uuid4().hex[:12]
        self.main_pid = os.getpid()
        self.info = WorkerInfo(
            name=name,
            pid=self.main_pid,
            pool=pool,
            strategy=settings.strategy,
            consumer_priority=settings.consumer_priority,
            stale_after=settings.stale_after,
            polling_interval=settings.polling_interval,
        )
        self.table = SlotTable(max_slots, task_names)
        self.control_log = ControlLog(self.table)
        self.slot_wakeup = WakeupPipe()
        self.sidecar_wakeup = WakeupPipe()
        #: The queues that the worker consumes, in rank order. Current in the main process only.
        self.queues: dict[QueueSpec, QueueOptions] = {}
        #: The connection of the main process.
        self.store = open_store(broker)
        self.store.connection.retry_stale = True
        # The subscription shows other workers that this one is alive while its sidecar starts.
        self.store.connection.presence_channel = self.store.keys.presence_channel(self.worker_id)
        with suppress(*REDIS_ERRORS):  # The sidecar registers the worker once Redis is reachable.
            self.store.heartbeat(self.worker_id, self.info)
        self.sidecar = SidecarProcess(
            SidecarConfig(
                broker=broker,
                worker_id=self.worker_id,
                info=self.info,
                max_deliveries=settings.max_deliveries,
                table_capacity=max_slots,
                table_fd=self.table.fd,
                control_log_fd=self.control_log.fd,
                slot_wakeup_fds=self.slot_wakeup.fds,
                sidecar_wakeup_fds=self.sidecar_wakeup.fds,
            )
        )

    def set_queues(self, queues: Mapping[QueueSpec, QueueOptions]) -> None:
        """Make all slots consume exactly these queues, in this order, and store the options in Redis."""
        for queue in self.queues:
            if queue not in queues:
                self.control_log.broadcast(RemoveQueue(queue.name))
        # Only changes are sent, because a worker may be given a thousand queues one by one.
        for position, (queue, options) in enumerate(queues.items()):
            if self.queues.get(queue) != options:
                self.store.set_queue_options(queue.name, options)
                self.control_log.broadcast(AddQueue(queue, options, position))
        self.queues = dict(queues)
        self.wake_all()

    def wake_all(self) -> None:
        """Wake every idle slot and the sidecar."""
        self.slot_wakeup.notify(self.table.count_slots())
        self.sidecar_wakeup.notify()

    def start_supervisor_thread(self) -> None:
        """Supervise the sidecar from a daemon thread, for workers whose main thread runs jobs."""

        def supervise_until_stopped() -> None:
            while not self.table.worker.stopped:
                self.sidecar.supervise()
                time.sleep(SUPERVISE_INTERVAL)

        threading.Thread(target=supervise_until_stopped, name="Supervisor", daemon=True).start()

    def close(self) -> None:
        """Stop the sidecar and unregister the worker, requeuing unfinished jobs. Call this after the slots stop."""
        self.sidecar.stop(self._mark_stopped)
        try:
            self.store.unregister(
                self.worker_id, progress=self.table.get_all_progress(self.worker_id)
            )
        except REDIS_ERRORS as error:
            logger.warning(
                "Cannot unregister this worker: %s. Other workers will requeue its jobs", error
            )

    def _mark_stopped(self) -> None:
        """Set the flag on which the sidecar exits, and wake the sidecar."""
        self.table.worker.stopped = True
        self.sidecar_wakeup.notify()
