"""Prometheus metrics. Every scrape takes a new snapshot."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import NamedTuple

from celery import Celery
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from celery_strategies.admin.collect import collect_snapshot
from celery_strategies.admin.connection import connect
from celery_strategies.admin.snapshot import JobState, Queue, Snapshot
from celery_strategies.errors import ImproperlyConfigured, StrategiesError

logger = logging.getLogger(__name__)

#: The label under which the tenants that have no series of their own are summed.
OTHER_TENANTS = "(others)"


class Metric(NamedTuple):
    """The help text and the label names of a gauge."""

    description: str
    labels: tuple[str, ...] = ()


#: All gauges, by their name without the prefix ``celery_strategies_``.
METRICS = {
    "up": Metric("1 if Redis is reachable. If 0, no other metric is exported."),
    "workers": Metric("Live workers."),
    "slots": Metric("Slots of all live workers."),
    "jobs": Metric(
        "Jobs by state: waiting, scheduled, throttled, paused, running or failed.",
        ("queue", "state"),
    ),
    "slots_wanted": Metric("Running jobs plus jobs that are ready to start.", ("queue",)),
    "longest_run_seconds": Metric("Runtime of the oldest running job.", ("queue",)),
    "consumers": Metric("Workers that consume a queue, excluding standby workers.", ("queue",)),
    "tenant_backlog": Metric("Waiting, throttled and paused jobs.", ("queue", "tenant")),
    "limit_running_jobs": Metric("Running jobs that count toward a limit.", ("limit",)),
    "limit_backlog": Metric("Queued jobs that a limit applies to.", ("limit",)),
}

#: A key of ``METRICS``, the label values, and the value.
_Sample = tuple[str, tuple[str, ...], float]


class MetricsCollector(Collector):
    """A ``prometheus_client`` collector for an app's broker.

    Args:
        app: The Celery app.
        max_series: How many limits, and how many tenants of each queue, get their own time series.
    """

    def __init__(self, app: Celery, max_series: int) -> None:
        self.app = app
        self.max_series = max_series

    def collect(self) -> list[GaugeMetricFamily]:
        """Return all metrics. Without Redis, return only ``up``: zeros would make an autoscaler stop workers."""
        gauges = {
            name: GaugeMetricFamily(f"celery_strategies_{name}", description, labels=labels)
            for name, (description, labels) in METRICS.items()
        }
        try:
            with connect(self.app) as store:
                snapshot = collect_snapshot(self.app, store)
        except (StrategiesError, ImproperlyConfigured) as error:
            logger.warning("Cannot collect metrics: %s", error)
            gauges["up"].add_metric((), 0)
            return [gauges["up"]]
        for name, labels, value in self._iter_samples(snapshot):
            gauges[name].add_metric(labels, value)
        return list(gauges.values())

    def _iter_samples(self, snapshot: Snapshot) -> Iterator[_Sample]:
        """Yield every sample of a snapshot."""
        workers = [worker for worker in snapshot.workers if worker.is_alive]
        yield "up", (), 1
        yield "workers", (), len(workers)
        yield "slots", (), sum(worker.slots for worker in workers)
        for queue in snapshot.queues.values():
            yield from self._iter_queue_samples(snapshot, queue)
        for limit in snapshot.get_active_limits()[: self.max_series]:
            yield "limit_running_jobs", (limit.name,), len(limit.running_jobs)
            yield "limit_backlog", (limit.name,), limit.backlog

    def _iter_queue_samples(self, snapshot: Snapshot, queue: Queue) -> Iterator[_Sample]:
        """Yield the samples of one queue and its tenants."""
        for state in JobState:
            yield "jobs", (queue.name, state.value), queue.counts[state]
        running = sum(job.worker_is_alive for job in queue.running_jobs)
        yield "slots_wanted", (queue.name,), running + snapshot.count_ready_jobs(queue)
        oldest_ms = min((job.started_at_ms for job in queue.running_jobs), default=snapshot.now_ms)
        yield "longest_run_seconds", (queue.name,), (snapshot.now_ms - oldest_ms) / 1000
        yield "consumers", (queue.name,), len(queue.consumers)
        tenants = list(queue.tenants.values()) if queue.has_tenants else []
        for tenant in tenants[: self.max_series]:
            # Prometheus treats an empty label as absent.
            yield "tenant_backlog", (queue.name, tenant.name or ""), tenant.backlog
        if others := tenants[self.max_series :]:
            backlog = sum(tenant.backlog for tenant in others)
            yield "tenant_backlog", (queue.name, OTHER_TENANTS), backlog
