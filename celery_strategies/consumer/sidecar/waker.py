"""Wake an idle slot when it is this worker's turn. Redis chooses whose turn it is, as it does in BullMQ.

A worker with an idle slot blocks on the *markers* of its queues, and Redis gives each marker to the worker that has
waited longest. If the queue has a job, that worker wakes a slot. Otherwise it *watches* the queue until a message
arrives, so producers need not set a marker. The slot's fetch then sets the marker again, for the next worker in line.

Markers are numbered, and only the worker with a queue's latest marker watches it. Otherwise two watchers would both
wake a slot for each job, and each would appoint a successor.

A marker is only a hint. If one is lost, the sidecar's poll finds the next job, and its fetch sets a new marker.
"""

from __future__ import annotations

import math
import time
from collections.abc import Collection

from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.broker.markers import MarkerConnection
from celery_strategies.broker.models import HeartbeatReply, Marker, QueueSpec
from celery_strategies.consumer.sidecar.context import SidecarContext

#: Seconds after which a worker whose woken slot has not fetched, such as a suspended one, gives up its turns.
FETCH_TIMEOUT = 0.5
#: Seconds between two attempts to connect. The queues are polled meanwhile.
RECONNECT_DELAY = 1


class Waker:
    """Turn markers into wakeups. The sidecar calls :meth:`run` before and after each of its sleeps."""

    def __init__(self, context: SidecarContext) -> None:
        self._context = context
        self._worker = context.table.worker
        self.connection: MarkerConnection | None = None
        #: The queues whose markers the worker waits for.
        self._queues: list[QueueSpec] = []
        #: The queues that another worker serves, by its consumer priority or by its lock.
        self._standby: Collection[str] = ()
        self._left_to_others: Collection[str] = ()
        #: The markers that this worker has popped, and has neither used nor returned yet.
        self._held: dict[QueueSpec, Marker] = {}
        #: The queue for which a slot was woken, until a slot has fetched. There is one wakeup at a time.
        self._woken_for: QueueSpec | None = None
        self._fetch_deadline = math.inf
        self._connect_at = self._poll_at = 0.0

    @property
    def next_run(self) -> float:
        """When :meth:`run` is due even if nothing happens, in ``time.monotonic()`` seconds."""
        return min(self._poll_at, self._fetch_deadline if self._woken_for else math.inf)

    def on_heartbeat(self, reply: HeartbeatReply) -> None:
        """Note the queues whose jobs this worker could not fetch. It must not take their markers."""
        self._standby = reply.locks.standby
        self._left_to_others = {*self._standby, *reply.locked_by_others}

    def run(self) -> None:
        """Read what Redis has sent, wake a slot or return the markers, and get in line again."""
        now = time.monotonic()
        try:
            self._connect(now)
            if self.connection:
                self._take_turn(self.connection, now)
        except ConnectionLost:
            self.disconnect()
            self._connect_at = now + RECONNECT_DELAY
            self._worker.has_failed_call = True  # Redis may have restarted, or failed over.
            self._context.dormancy.note_activity()
        self._poll(now)

    def disconnect(self) -> None:
        """Leave the line. The next :meth:`run` joins it again, and replaces the markers that this has lost."""
        if self.connection:
            self.connection.close()
        self.connection = None
        self._held = {}
        self._woken_for = None
        self._worker.waits_for_marker = False

    def _connect(self, now: float) -> None:
        """Connect if necessary, and again if the queues have changed."""
        context = self._context
        consumed = () if self._worker.stopping else context.control_log.queues
        queues = [queue for queue in consumed if queue.name not in self._left_to_others]
        if queues == self._queues and (self.connection or not queues or now < self._connect_at):
            return
        self.disconnect()
        # Until Redis has noticed that the connection is closed, it could give a new marker to it.
        context.store.ping()
        previous, self._queues = self._queues, queues
        context.store.set_markers(dict.fromkeys([*previous, *queues], Marker.WATCH))
        if queues:
            self.connection = MarkerConnection(
                context.broker, context.store, queues, context.socket_timeout
            )

    def _take_turn(self, connection: MarkerConnection, now: float) -> None:
        """Act on the markers that have arrived."""
        worker = self._worker
        held = self._held
        for queue, marker in connection.receive():
            if marker is Marker.TIMER:
                worker.needs_promotion = True
            if held.get(queue) is not Marker.JOB:
                held[queue] = Marker.JOB if marker is Marker.JOB else Marker.WATCH
        if worker.answered_wakeup == worker.wakeup_number:
            self._woken_for = None
            self._fetch_deadline = math.inf
        # Before the look at the slots, so that one which becomes idle afterwards notifies the sidecar.
        worker.waits_for_marker = connection.is_waiting
        if self._can_fetch(now) and self._fetch_deadline == math.inf:
            self._wake_slot(now)
        if not self._can_fetch(now):
            self._return_markers()
        elif not connection.is_waiting:
            empty = next((queue for queue in held if held[queue] is Marker.WATCH), None)
            if empty:
                del held[empty]
            connection.start_waiting(empty)
            worker.waits_for_marker = True

    def _can_fetch(self, now: float) -> bool:
        """Return whether a slot would fetch if it were woken."""
        is_responsive = not self._worker.starting and now < self._fetch_deadline
        return is_responsive and self._context.table.has_idle_slot()

    def _wake_slot(self, now: float) -> None:
        """Wake a slot for the first queue that has a job, if there is one."""
        queue = next((queue for queue in self._held if self._held[queue] is Marker.JOB), None)
        if queue:
            del self._held[queue]
            self._woken_for = queue
            self._fetch_deadline = now + FETCH_TIMEOUT
            self._worker.wakeup_queue = self._context.control_log.queues.index(queue)
            self._worker.wakeup_number += 1
            self._context.slot_wakeup.notify()

    def _return_markers(self) -> None:
        """Pass the markers that no slot can use on to the other workers."""
        if self._woken_for and self._worker.answered_wakeup != self._worker.wakeup_number:
            self._held[self._woken_for] = Marker.JOB
        if self._held:
            self._context.store.set_markers(self._held)
        self._held = {}
        self._woken_for = None

    def _poll(self, now: float) -> None:
        """Look for messages that no marker announces: on a standby, or while Kombu's lists cannot be watched."""
        context = self._context
        queues = [queue for queue in context.control_log.queues if queue.name in self._standby]
        if not (self.connection and self.connection.can_watch):
            queues += self._queues
        if not queues:
            self._poll_at = math.inf
        elif not now < self._poll_at < math.inf:
            self._poll_at = now + context.info.polling_interval
            if context.table.has_idle_slot() and context.store.has_messages(queues):
                context.slot_wakeup.notify()
