"""The state in which a worker without jobs lets its processes sleep.

A *dormant* worker supervises its slots less often, and puts off the maintenance of its queues. Its heartbeats go on as
ever, and a new job starts as promptly. Only the sidecar begins this state. Any process ends it.
"""

from __future__ import annotations

import time

from celery_strategies.consumer.ipc.table import SlotTable, WorkerState
from celery_strategies.consumer.ipc.wakeup import WakeupPipe

#: Seconds without activity after which a worker may become dormant.
DORMANCY_DELAY = 2
#: The shortest interval of the main thread's timers while the worker is dormant, in seconds. Celery has one as well.
MIN_TIMER_INTERVAL = 1
#: The interval of the background threads in that state, in seconds. Its end wakes them at once.
DORMANT_THREAD_INTERVAL = 2.5


def get_interval(worker: WorkerState, usual: float) -> float:
    """Return the interval for a timer of the main thread. The end of a dormancy does not shorten a wait for it."""
    return max(usual, MIN_TIMER_INTERVAL) if worker.is_dormant else usual


class Dormancy:
    """One process's handle on that state.

    Args:
        table: The worker's slot table, which has the state.
        fds: A pipe that is readable from the end of a dormancy until the next. Nobody but the sidecar reads it, so it
            wakes any number of threads.
        sidecar_wakeup: Wakes the sidecar.
    """

    def __init__(self, table: SlotTable, fds: tuple[int, int], sidecar_wakeup: WakeupPipe) -> None:
        self._table = table
        self._worker = table.worker
        self.ended = WakeupPipe(fds)
        self._sidecar_wakeup = sidecar_wakeup

    def _is_quiet(self) -> bool:
        """Return whether the worker has had no job and no other activity for ``DORMANCY_DELAY``."""
        is_recent = time.monotonic() < self._worker.active_at + DORMANCY_DELAY
        return not (is_recent or self._worker.stopping or self._table.count_busy())

    def begin_if_quiet(self) -> None:
        """Make the worker dormant, unless it has been active lately."""
        if not self._is_quiet():
            return
        self.ended.drain(4096)
        self._worker.is_dormant = True
        # After the flag is set, because a slot that has fetched a moment ago has not seen it.
        if not self._is_quiet():
            self.end()

    def note_activity(self) -> None:
        """End the dormancy, and put off the next one. For the start and end of a job, and for errors."""
        self._worker.active_at = time.monotonic()
        self.end()

    def end(self) -> None:
        """Wake the sidecar and the background threads if the worker is dormant."""
        if self._worker.is_dormant:
            self._worker.is_dormant = False
            self.ended.notify()
            self._sidecar_wakeup.notify()
