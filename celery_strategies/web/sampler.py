"""A background thread that polls Redis once for all dashboard clients and records the history."""

from __future__ import annotations

import sqlite3
import time
from threading import Condition, Event, Thread

from celery import Celery

from celery_strategies.admin import Snapshot, collect_snapshot, connect
from celery_strategies.admin.connection import REPLY_TIMEOUT
from celery_strategies.admin.jobs import measure_latencies
from celery_strategies.broker.store import Store
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.web.history import History, Sample

#: Seconds to sleep per CPU second that a poll took, which bounds the load on large installations.
IDLE_TO_CPU_RATIO = 5
MIN_INTERVAL_SECONDS = 1.0
#: Only this many tenants, the busiest across all queues, are recorded in the history.
MAX_SAMPLED_TENANTS = 50


class Sampler:
    """Keeps the latest snapshot. The thread starts on first use, so forking WSGI servers work too."""

    def __init__(self, app: Celery, history: History) -> None:
        self.app = app
        self.history = history
        #: Why the latest poll failed, or None if it succeeded.
        self.last_error: str | None = None
        self._snapshot: Snapshot | None = None
        self._updated = Condition()
        self._refresh_requested = Event()
        self._thread: Thread | None = None

    def start(self) -> None:
        """Start the polling thread, unless it is already running in this process."""
        with self._updated:
            if self._thread is None or not self._thread.is_alive():
                self._thread = Thread(target=self._poll_forever, name="strategies-web", daemon=True)
                self._thread.start()

    def get_snapshot(self) -> Snapshot:
        """Return the latest snapshot, which is stale while Redis is unreachable.

        Raises:
            StrategiesError: No poll has succeeded yet.
        """
        self.start()
        with self._updated:
            self._updated.wait_for(lambda: self._snapshot or self.last_error, 2 * REPLY_TIMEOUT)
            if self._snapshot is None:
                raise StrategiesError(self.last_error or "Redis has not replied yet")
            return self._snapshot

    def request_refresh(self) -> None:
        """Poll immediately, so that a user sees the effect of an action."""
        self._refresh_requested.set()

    def _poll_forever(self) -> None:
        while True:
            try:
                with connect(self.app) as store:
                    while True:
                        self._refresh_requested.wait(self._poll(store))
                        self._refresh_requested.clear()
            except (StrategiesError, ImproperlyConfigured) as error:
                with self._updated:
                    self.last_error = str(error)
                    self._updated.notify_all()
            time.sleep(MIN_INTERVAL_SECONDS)

    def _poll(self, store: Store) -> float:
        """Collect and record one snapshot. Return the seconds to sleep before the next."""
        cpu_start = time.thread_time()
        snapshot = collect_snapshot(self.app, store)
        samples = _collect_samples(store, snapshot)
        cpu_seconds = time.thread_time() - cpu_start
        with self._updated:
            self._snapshot, self.last_error = snapshot, None
            self._updated.notify_all()
        try:
            self.history.add_samples(snapshot.now_ms // 1000, samples)
        except sqlite3.Error as error:
            self.last_error = f"The history cannot be written: {error}."
        return max(MIN_INTERVAL_SECONDS, IDLE_TO_CPU_RATIO * cpu_seconds)


def _collect_samples(store: Store, snapshot: Snapshot) -> list[Sample]:
    """Return a sample for each queue and for the busiest tenants."""
    samples, next_lists = [], []
    for queue in snapshot.queues.values():
        backlog, running = queue.counts.backlog, queue.counts.running
        samples.append(Sample(queue.name, None, backlog, running, running, is_total=True))
        next_lists.append(queue.next_list)
    for queue, tenant in snapshot.find_tenants()[:MAX_SAMPLED_TENANTS]:
        if tenant.backlog or tenant.running:
            share = queue.fair_shares.get(tenant.name, 0)
            samples.append(Sample(queue.name, tenant.name, tenant.backlog, tenant.running, share))
            next_lists.append(queue.next_list_by_tenant.get(tenant.name))
    latencies = measure_latencies(store, list(filter(None, next_lists)), snapshot.now_ms)
    return [
        sample._replace(latency=latencies.get(job_list)) if job_list else sample
        for sample, job_list in zip(samples, next_lists, strict=True)
    ]
