"""A background thread that polls Redis once for all dashboard clients and records the history."""

from __future__ import annotations

import random
import sqlite3
import time
from contextlib import suppress
from functools import partial
from threading import Condition, Event, Thread

from celery import Celery

from celery_strategies.admin import Snapshot, collect_usage_history
from celery_strategies.admin.checks.crowding import find_crowding
from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.connection import REPLY_TIMEOUT, connect
from celery_strategies.admin.formatting import format_duration, format_time
from celery_strategies.broker.connection import ConnectionLost
from celery_strategies.cluster.stores import PartitionStore
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.web.history import History
from celery_strategies.web.samples import SampleBuilder
from celery_strategies.web.usage_history import UsageHistory

#: Seconds to sleep per CPU second that a poll took, which bounds the load on large installations.
IDLE_TO_CPU_RATIO = 5
MIN_INTERVAL_SECONDS = 1.0
#: Pages warn about a snapshot that is older than this.
STALE_SECONDS = 30
#: How long a page waits for the first snapshot.
FIRST_SNAPSHOT_TIMEOUT = 5 * REPLY_TIMEOUT


class NoSnapshotError(StrategiesError):
    """No poll has succeeded yet."""


class Sampler:
    """Keeps the latest snapshot. The thread starts on first use, so forking WSGI servers work too."""

    def __init__(self, app: Celery, history: History, usage: UsageHistory) -> None:
        self.app = app
        self.history = history
        self.usage = usage
        self._snapshot: Snapshot | None = None
        #: When the poll of the snapshot began, by the monotonic clock.
        self._polled_at = 0.0
        #: Why the latest poll failed, or None if it succeeded.
        self._error: str | None = None
        self._history_error: str | None = None
        self._updated = Condition()
        self._wakeup = Event()
        self._stopping = Event()
        self._thread: Thread | None = None

    def start(self) -> None:
        """Start the polling thread, unless it is already running in this process."""
        with self._updated:
            if self._thread is None or not self._thread.is_alive():
                self._thread = Thread(target=self._run, name="strategies-web", daemon=True)
                self._thread.start()

    def stop(self) -> None:
        """End the polling thread for good, and wait for it."""
        self._stopping.set()
        self._wakeup.set()
        if self._thread is not None:
            self._thread.join()

    def get_snapshot(self) -> Snapshot:
        """Return the latest snapshot, which is stale while Redis is unreachable.

        Raises:
            NoSnapshotError: No poll has succeeded yet.
        """
        self.start()
        with self._updated:
            self._updated.wait_for(lambda: self._snapshot or self._error, FIRST_SNAPSHOT_TIMEOUT)
            if self._snapshot is None:
                raise NoSnapshotError(self._error or "Redis has not replied yet")
            return self._snapshot

    def get_warning(self) -> str | None:
        """Return why the snapshot or the history is out of date or incomplete, or None if neither is."""
        age = time.monotonic() - self._polled_at
        if self._snapshot and (self._error or age > STALE_SECONDS):
            return (
                f"{self._error or 'Reading from Redis is slow.'} "
                f"The figures are from {format_time(self._snapshot.now_ms)}, {format_duration(age)} ago."
            )
        partitions = self._snapshot.partitions.values() if self._snapshot else ()
        if names := ", ".join(each.name for each in partitions if each.snapshot is None):
            return f"The figures lack these partitions, which are unreachable: {names}."
        if error := self.history.file_error:
            return f"The history cannot be written to {error}. It is kept in memory until the dashboard stops."
        return self._history_error

    def refresh(self, timeout: float) -> None:
        """Poll now, and wait up to *timeout* seconds for the result."""
        self.start()
        requested_at = time.monotonic()
        self._wakeup.set()
        with self._updated:
            self._updated.wait_for(lambda: self._polled_at >= requested_at or self._error, timeout)

    def _run(self) -> None:
        while not self._stopping.is_set():
            builder = SampleBuilder()  # A new one after an outage, so that the charts show a gap.
            try:
                with connect(self.app) as store:
                    while not self._stopping.is_set():
                        self._wakeup.wait(self._poll(store, builder))
                        self._wakeup.clear()
            except (StrategiesError, ImproperlyConfigured) as error:
                with self._updated:
                    self._error = str(error)
                    self._updated.notify_all()
            self._stopping.wait(MIN_INTERVAL_SECONDS)

    def _poll(self, store: PartitionStore, builder: SampleBuilder) -> float:
        """Collect and record one snapshot. Return the seconds to sleep before the next."""
        polled_at, cpu_start = time.monotonic(), time.thread_time()
        snapshot = collect_snapshot(self.app, store)
        try:
            self.history.add_samples(snapshot.now_ms // 1000, builder.build(snapshot))
            if any(queue.has_tenants for queue in snapshot.queues.values()):
                self.usage.add_snapshot(snapshot, find_crowding(snapshot))
                # A partition that has just gone down must not hide the snapshot. The next poll catches up.
                with suppress(ConnectionLost):
                    self.usage.copy_usage(snapshot, partial(collect_usage_history, store))
            self._history_error = None
        except sqlite3.Error as error:
            self._history_error = f"The history cannot be written: {error}."
        with self._updated:
            self._snapshot, self._polled_at, self._error = snapshot, polled_at, None
            self._updated.notify_all()
        interval = max(MIN_INTERVAL_SECONDS, IDLE_TO_CPU_RATIO * (time.thread_time() - cpu_start))
        # Polls at a fixed interval could always miss the short jobs that are published once a second.
        return interval * random.uniform(0.5, 1.5)
