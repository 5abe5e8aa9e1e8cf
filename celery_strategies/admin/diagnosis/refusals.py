"""The finding that ``strategies_max_backlog`` is refusing calls. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from celery_strategies.admin.formatting import build_command, format_age, format_names
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.contrib.stats.models import Refusals
from celery_strategies.errors import truncate_line
from celery_strategies.worker.checks.registry import Finding, register

#: The finding lasts for this many seconds after a tenant's last refused call.
MAX_REFUSAL_AGE = 60


class _RefusingBacklog(NamedTuple):
    """A backlog that has refused calls. An empty tenant stands for those that the statistics do not name."""

    tenant: str
    queue: str
    refusals: Refusals


@register("jobs")
def check_refusals(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the backlogs that are refusing calls, in one finding. The one that has refused the most is first."""
    backlogs = [
        _RefusingBacklog(tenant, queue.name, refusals)
        for queue in snapshot.queues.values()
        for tenant, refusals in queue.usage.refusals.items()
        if refusals.last_at > snapshot.now - MAX_REFUSAL_AGE
    ]
    if not backlogs:
        return
    backlogs.sort(key=lambda backlog: (not backlog.tenant, -backlog.refusals.calls))
    names = [
        f"{truncate_line(backlog.tenant) or 'other tenants'} in {backlog.queue}"
        for backlog in backlogs
    ]
    total = Refusals.add_up(backlog.refusals for backlog in backlogs)
    message = (
        f"strategies_max_backlog is refusing new jobs of {format_names(names)}. "
        f"The last refusal was {format_age(total.last_at, snapshot.now)} ago. "
        "See what fills the backlog. If those jobs are expected, raise the limit"
    )
    target = {"queue": backlogs[0].queue, "tenant": backlogs[0].tenant or None}
    hint = build_command("jobs list", **target)
    yield Finding.warning("backlog limit", message, hint, **target).affecting(total.calls)
