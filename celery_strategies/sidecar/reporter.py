"""Add up what a worker's slots have run, and report that to Redis."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterator

from celery_strategies.broker.models import HeartbeatReply, is_broadcast_queue
from celery_strategies.broker.store import Store
from celery_strategies.broker.usage.encoding import encode_report
from celery_strategies.broker.usage.models import Usage, UsageByTenant
from celery_strategies.broker.usage.storage import fold_reports, send_reports
from celery_strategies.ipc.shared import SharedState
from celery_strategies.utils import batched

#: Seconds between two reports of a busy worker. A machine that fails loses the usage since the last one.
REPORT_INTERVAL = 1
#: A queue with more workers than this gets no more reports than with this many, so that folding keeps up.
MAX_REPORTERS = 100
#: Seconds between two reports for a queue that starts no jobs. Its jobs can still fail, and a report dates that.
IDLE_REPORT_INTERVAL = 60
#: Queues for each call. A worker with more busy queues reports less often, because each report must also be folded.
BATCH_SIZE = 25


class UsageReporter:
    """Report a worker's usage. The sidecar does so regularly, and the main process once after the sidecar's exit."""

    def __init__(self, worker: SharedState) -> None:
        self._worker = worker
        self.next_run = 0.0
        self._interval: float = REPORT_INTERVAL
        self._next_idle_report = time.monotonic() + IDLE_REPORT_INTERVAL
        #: The calls that Redis has not confirmed, each with its number and its reports by queue.
        self._unconfirmed = deque[tuple[int, dict[str, bytes]]]()

    def on_heartbeat(self, reply: HeartbeatReply) -> None:
        """Adapt the interval to the number of workers that share a queue with this one."""
        self._interval = REPORT_INTERVAL * max(1, (1 + reply.competitors) / MAX_REPORTERS)

    def report(self, store: Store) -> Iterator[None]:
        """Send what the slots have run since the last report, yielding between the calls.

        After an error, the next report first repeats the calls that are left. Until they succeed, newer runs stay in
        the run log. That cannot grow far, because slots start no jobs without Redis.
        """
        self.next_run = time.monotonic() + self._interval
        yield from self._send(store)
        reports, state = self._collect(), self._worker.table.worker
        busy_queues = sum(map(bool, reports.values()))
        self.next_run += self._interval * (max(0, busy_queues - 1) // BATCH_SIZE)
        for batch in batched(reports.items(), BATCH_SIZE):
            state.usage_report_number += 1
            self._unconfirmed.append((state.usage_report_number, dict(batch)))
        yield from self._send(store)

    def finish(self, store: Store) -> None:
        """Send a last report, without yielding."""
        for _ in self.report(store):
            pass

    def _send(self, store: Store) -> Iterator[None]:
        """Make the unconfirmed calls in order, and fold the reports of the queues for which Redis asks that."""
        while self._unconfirmed:
            to_fold = send_reports(store, self._worker.worker_id, *self._unconfirmed[0])
            self._unconfirmed.popleft()
            for queue in to_fold:
                yield
                yield from fold_reports(store, queue)
            if self._unconfirmed:
                yield

    def _collect(self) -> dict[str, bytes]:
        """Read the run log, and return the reports by queue."""
        tenants = defaultdict[str, dict[str | None, Usage]](lambda: defaultdict(Usage))
        ages = defaultdict[str, float](float)
        for queue, tenant, seconds, is_start, wait, age in self._worker.runs.read():
            usage = tenants[queue][tenant]
            usage.slot_seconds += seconds
            if is_start:
                usage.add_start(wait)
            if age > ages[queue]:
                ages[queue] = age
        reports = {}
        if time.monotonic() >= self._next_idle_report:
            self._next_idle_report = time.monotonic() + IDLE_REPORT_INTERVAL
            names = self._worker.control_log.options
            reports = {name: b"" for name in names if not is_broadcast_queue(name)}
        for queue, usage_by_name in tenants.items():
            reports[queue] = encode_report(UsageByTenant(0, ages[queue], usage_by_name))
        return reports
