"""One row for each tenant, whatever its queues."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from heapq import nlargest

from celery_strategies.admin import Snapshot, Usage, shorten_name
from celery_strategies.admin.latency import get_oldest
from celery_strategies.admin.snapshot import Latency, TenantState
from celery_strategies.web.charts import Charts

#: The overview lists this many tenants: those of its chart, and others for their waits.
MAX_LISTED = 7


@dataclass(frozen=True)
class TenantRow:
    """A tenant's usage in a time range, and its jobs now."""

    #: None stands for the jobs without a tenant.
    name: str | None
    usage: Usage | None
    queues: dict[str, TenantState]

    @property
    def wait(self) -> Latency | None:
        """For how long its oldest job has been waiting for a slot or a limit."""
        return get_oldest(each.latency for each in self.queues.values())

    def count(self, state: str) -> int:
        """Return the number of its jobs in a state."""
        return sum(getattr(each, state) for each in self.queues.values())

    @property
    def sort_key(self) -> tuple[float, int, int, str]:
        """Puts the heaviest first."""
        used = self.usage.slot_seconds if self.usage else 0
        return -used, -self.count("running"), -self.count("backlog"), self.name or ""


def build_rows(snapshot: Snapshot, charts: Charts, queue: str | None = None) -> list[TenantRow]:
    """Return the tenants that have usage or jobs, heaviest first."""
    live = defaultdict[str | None, dict[str, TenantState]](dict)
    for each, tenant in snapshot.find_tenants(queue):
        live[tenant.name][each.name] = tenant
    # The statistics shorten long names. A tenant that has jobs is listed under its whole name.
    names = [*live, *charts.whole.tenants.keys() - set(map(shorten_name, live))]
    rows = [TenantRow(name, charts.get_usage(name), live[name]) for name in names]
    return sorted(rows, key=lambda row: row.sort_key)


def build_summary(snapshot: Snapshot, charts: Charts) -> list[TenantRow]:
    """Return the few tenants that use most or wait longest."""
    rows = [row for row in build_rows(snapshot, charts) if row.name]
    chosen = [row for row in rows if row.name in charts.colors]
    # One that has only just taken the slots has little usage yet.
    chosen += nlargest(1, rows, key=lambda row: row.count("running"))
    chosen += nlargest(MAX_LISTED, rows, key=_get_worst_wait)
    distinct = list({row.name: row for row in chosen}.values())
    return sorted(distinct[:MAX_LISTED], key=lambda row: row.sort_key)


def _get_worst_wait(row: TenantRow) -> float:
    """Return the longer of a tenant's wait now and its p95 in the range."""
    return max(row.wait.seconds if row.wait else 0, (row.usage and row.usage.p95_wait) or 0)
