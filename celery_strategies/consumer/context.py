"""What all slots of a worker share: its name in Redis, connections, the table, and the pulse."""

from __future__ import annotations

import logging
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from kombu import Connection
from redis.exceptions import ResponseError

from celery_strategies.broker.connect import open_store
from celery_strategies.broker.connection import LostError
from celery_strategies.broker.keys import Queue
from celery_strategies.ipc.table import Orders, Table
from celery_strategies.ipc.wakeup import Bell, read_now
from celery_strategies.settings import Settings

logger = logging.getLogger(__name__)

#: The settings that the pulse needs.
PULSE_SETTINGS = ("consumer_priority", "max_deliveries", "polling_interval", "stale_after")
#: Seconds between two looks at the pulse, and between two starts.
TEND, RESTART = 0.5, 1


class Shared:
    """What a worker's slots, its pulse and its main process share.

    *about* is what ``celery strategies status`` shows of the worker.
    """

    def __init__(
        self,
        connection: Connection,
        settings: Settings,
        *,
        slots: int,
        tasks: Iterable[str] = (),
        early: bool = False,
        about: Mapping[str, Any] | None = None,
    ) -> None:
        self.connection, self.settings = connection, settings
        self.early = early
        self.about = {
            "pid": os.getpid(),
            "strategy": settings.strategy,
            "consumer_priority": settings.consumer_priority,
            "stale_after": settings.stale_after,
            **(about or {}),
        }
        #: New at every start: what an earlier worker of the same name held is not ours.
        self.worker = uuid.uuid4().hex[:12]
        self.main_pid = os.getpid()
        self.table = Table(slots, tasks)
        self.orders = Orders(self.table)
        self.idle = Bell()  # wakes one idle slot
        self.pulse_bell = Bell()
        #: What it reads, in list order, and what is special about each queue.
        self.queues: dict[Queue, Mapping[str, Any]] = {}
        self.store = open_store(connection)
        self.store.link.repeats = True
        # Others see by the channel that the worker lives, also while its pulse starts. If Redis is away, the pulse
        # waits for it.
        self.store.link.channel = self.store.keys.alive(self.worker)
        with suppress(LostError, ResponseError):
            self.store.beat(self.worker, about=self.about)
        self._pulse: subprocess.Popen[bytes] | None = None
        self._tended = threading.Lock()
        self.start_pulse()

    # Queues

    def read(self, queues: Sequence[tuple[Queue, Mapping[str, Any]]]) -> None:
        """Have all slots read these queues from now on, in this order. With each comes what is special about it."""
        wanted = dict(queues)
        for queue in self.queues:
            if queue not in wanted:
                self.orders.add(drop=queue.name)
        # Only what has changed: a worker may be told to read a thousand queues, one after the other.
        for place, (queue, options) in enumerate(queues):
            if self.queues.get(queue) != options:
                self.store.set_queue(queue.name, **options)
                self.orders.add(read=queue, options=options, place=place)
        self.queues = wanted
        self.wake_all()

    def wake_all(self) -> None:
        """Have every idle slot look around."""
        self.idle.ring(self.table.present())
        self.pulse_bell.ring()

    # The pulse

    def start_pulse(self) -> None:
        """Start the helper process, or start it again."""
        self._started = time.monotonic()
        files = (self.table.file, self.orders.file, self.idle.writer, self.pulse_bell.reader)
        facts = {
            "connection": self.connection,
            "worker": self.worker,
            "main_pid": self.main_pid,
            "about": self.about,
            "slots": self.table.slots,
            "files": files,
            **{name: getattr(self.settings, name) for name in PULSE_SETTINGS},
        }
        pulse = self._pulse = subprocess.Popen(
            [sys.executable, "-m", "celery_strategies.sidecar.main"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=files,
            # The signals of a terminal are not for it: it ends when this process does.
            start_new_session=True,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        )
        assert pulse.stdin is not None
        assert pulse.stdout is not None
        os.set_blocking(pulse.stdout.fileno(), False)
        with suppress(BrokenPipeError), pulse.stdin as stdin:  # It may have been killed already.
            pickle.dump(facts, stdin)

    def tend(self) -> None:
        """Log what the pulse has to say, and see that it works, whatever somebody does to it. Call it often."""
        if self._tended.acquire(blocking=False):  # Else another thread does it now.
            try:
                self._tend()
            finally:
                self._tended.release()

    def _tend(self) -> None:
        pulse = self._pulse
        if pulse is None or pulse.stdout is None:
            return
        if pulse.poll() is None:
            pulse.send_signal(signal.SIGCONT)  # In case somebody has stopped it.
        for line in read_now(pulse.stdout.fileno(), 65536).decode(errors="replace").splitlines():
            logger.warning("%s", line)
        # Not at once: it may be of no use now, as when the machine is full.
        if pulse.poll() is not None and time.monotonic() > self._started + RESTART:
            logger.warning(
                "The worker's helper process has ended with %s: starting a new one",
                pulse.returncode,
            )
            try:
                self.start_pulse()
            except OSError as error:
                logger.error("The worker's helper process cannot start: %s. Trying again", error)
            else:
                pulse.stdout.close()

    def tend_always(self) -> None:
        """Have a thread tend the pulse: for workers whose only other thread runs jobs, which may take hours."""

        def tend() -> None:
            while not self.table.closed[0]:
                self.tend()
                time.sleep(TEND)

        threading.Thread(target=tend, name="Pulse", daemon=True).start()

    def leave(self) -> None:
        """End the worker in Redis, once its slots have ended: what they could not finish goes back."""
        with self._tended:
            pulse, self._pulse = self._pulse, None
            self.table.closed[0] = 1
        self.pulse_bell.ring()
        if pulse is not None and pulse.stdout is not None:
            try:
                pulse.wait(2)
            except subprocess.TimeoutExpired:  # It waits for Redis.
                pulse.kill()
                pulse.wait()
            pulse.stdout.close()
        try:
            self.store.leave(self.worker, jobs=self.table.jobs(self.worker))
        except (LostError, ResponseError) as error:
            logger.warning(
                "Cannot tell Redis that this worker has ended: %s. Others will return its jobs",
                error,
            )
