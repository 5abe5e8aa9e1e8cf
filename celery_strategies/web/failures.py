"""A cache of the failed jobs by error. Grouping reads every failed job, which no page should wait for."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from threading import Lock, Thread

from celery import Celery

from celery_strategies.admin import Client, FailureGroup, JobSelector, Snapshot
from celery_strategies.errors import StrategiesError

#: Seconds until the next count, per CPU second that a count took.
IDLE_TO_CPU_RATIO = 10
#: Seconds for which a page waits for a count, before it shows the previous one.
WAIT_SECONDS = 0.3
#: A count that expired longer ago than this, because no page was open, is not shown.
MAX_OVERDUE_SECONDS = 30


@dataclass(frozen=True)
class FailureSummary:
    """The failure groups of each queue, at the time ``now_ms``."""

    now_ms: int
    by_queue: dict[str, Sequence[FailureGroup]]

    def get_groups(self, queue: str | None = None) -> list[FailureGroup]:
        """Return the groups of one queue or of all, the largest first."""
        parts = defaultdict[tuple[str, str | None], list[FailureGroup]](list)
        for name, groups in self.by_queue.items():
            if queue in (None, name):
                for group in groups:
                    parts[group.error, group.task].append(group)
        merged = [
            replace(
                max(groups, key=lambda group: group.latest.since_ms or 0),
                count=sum(group.count for group in groups),
            )
            for groups in parts.values()
        ]
        return sorted(merged, key=lambda group: (-group.count, group.error, group.task or ""))


class FailureCache:
    """Counts in a background thread, and only while pages ask for the result."""

    def __init__(self, app: Celery) -> None:
        self.app = app
        #: Why the latest count failed, or None if it succeeded.
        self.error: str | None = None
        self._count: FailureSummary | None = None
        self._expires_at = 0.0
        self._lock = Lock()
        self._thread: Thread | None = None

    def get(self, snapshot: Snapshot) -> FailureSummary | None:
        """Return the latest count, or None until the first has ended."""
        queues = [queue.name for queue in snapshot.queues.values() if queue.counts.failed]
        if not queues:
            self._count, self.error = None, None
            self.expire()
            return FailureSummary(snapshot.now_ms, {})
        with self._lock:
            is_counting = self._thread is not None and self._thread.is_alive()
            overdue = time.monotonic() - self._expires_at
            if self._thread is None or (overdue >= 0 and not is_counting):
                if overdue > MAX_OVERDUE_SECONDS:
                    self._count = None
                self._thread = Thread(
                    target=self._update, args=(queues, snapshot.now_ms), daemon=True
                )
                self._thread.start()
            thread = self._thread
        thread.join(WAIT_SECONDS)
        return self._count

    def expire(self) -> None:
        """Make the next call of :meth:`get` count again."""
        self._expires_at = time.monotonic()

    def _update(self, queues: list[str], now_ms: int) -> None:
        cpu_start = time.thread_time()
        try:
            with closing(Client(self.app)) as jobs:
                groups = {name: jobs.group_failures(JobSelector(queue=name)) for name in queues}
            self._count, self.error = FailureSummary(now_ms, groups), None
        except StrategiesError as error:
            self.error = str(error)
        self._expires_at = time.monotonic() + IDLE_TO_CPU_RATIO * (time.thread_time() - cpu_start)
