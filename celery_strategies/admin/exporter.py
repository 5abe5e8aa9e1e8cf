"""Figures for Prometheus, and for what scales workers by them. Each scrape reads them from Redis."""

from __future__ import annotations

import logging
from typing import Any

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from celery_strategies.admin.connect import reach
from celery_strategies.admin.system import STATES, look
from celery_strategies.errors import ImproperlyConfigured, StrategiesError

logger = logging.getLogger(__name__)

#: The label of all tenants that have no figures of their own.
OTHERS = "(others)"


class Exporter(Collector):
    """Collect the figures of an app's Redis. At most *most* tenants of a queue have some of their own."""

    def __init__(self, app: Any, most: int) -> None:
        self.app, self.most = app, most

    def collect(self) -> list[GaugeMetricFamily]:
        """Return all figures; without Redis only that it is away, rather than wrong ones."""
        up = "1 if Redis has answered. If it is 0, there are no other metrics."
        try:
            with reach(self.app) as store:
                system = look(self.app, store)
        except (StrategiesError, ImproperlyConfigured) as error:
            logger.warning("The exporter has no metrics: %s", error)
            return [_gauge("up", up, value=0)]

        alive = [worker for worker in system.workers if worker.is_alive]
        jobs = _gauge("jobs", "Jobs of a queue by where they are.", "queue", "state")
        wanted = _gauge(
            "slots_wanted", "Jobs that run, and jobs that more slots could start now.", "queue"
        )
        longest = _gauge("longest_run_seconds", "How long the oldest running job has run.", "queue")
        readers = _gauge("readers", "Workers that read a queue and do not stand by.", "queue")
        waiting = _gauge("tenant_jobs_waiting", "Jobs that wait, by tenant.", "queue", "tenant")
        for queue in system.queues.values():
            for state in STATES:
                jobs.add_metric((queue.name, state), getattr(queue, state))
            running = sum(job.is_alive for job in queue.jobs)
            wanted.add_metric((queue.name,), running + system.ready(queue))
            begin = min((job.since for job in queue.jobs), default=system.now)
            longest.add_metric((queue.name,), (system.now - begin) / 1000)
            readers.add_metric((queue.name,), len(queue.readers))
            tenants = list(queue.tenants.values()) if queue.has_tenants else []
            for tenant in tenants[: self.most]:
                waiting.add_metric((queue.name, tenant.name), tenant.waiting)
            if others := tenants[self.most :]:
                waiting.add_metric((queue.name, OTHERS), sum(one.waiting for one in others))
        limits = _gauge(
            "limit_jobs", "Jobs that run under a limit, or wait for it.", "limit", "state"
        )
        for limit in system.rules()[: self.most]:
            limits.add_metric((limit.name, "running"), len(limit.jobs))
            limits.add_metric((limit.name, "waiting"), limit.waiting)
        return [
            _gauge("up", up, value=1),
            _gauge("workers", "Workers that are alive.", value=len(alive)),
            _gauge("slots", "Slots of these workers.", value=sum(one.slots for one in alive)),
            *(jobs, wanted, longest, readers, waiting, limits),
        ]


def _gauge(name: str, text: str, *labels: str, value: float | None = None) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"celery_strategies_{name}", text, value, labels or None)
