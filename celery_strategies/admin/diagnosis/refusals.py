"""The finding that ``strategies_max_backlog`` is refusing calls. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from celery_strategies.admin.formatting import build_command, format_age, format_names
from celery_strategies.admin.snapshot import Snapshot
from celery_strategies.checks.registry import Finding, register
from celery_strategies.errors import truncate_line

#: The finding lasts for this many seconds after a tenant's last refused call.
MAX_REFUSAL_AGE = 60


@register("jobs")
def check_refusals(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the backlogs that are refusing calls, in one finding. The one that has refused the most is first."""
    backlogs = [
        (tenant, queue.name, refusals)
        for queue in snapshot.queues.values()
        for tenant, refusals in queue.usage.refusals.items()
        if refusals.last_at > snapshot.now - MAX_REFUSAL_AGE
    ]
    if not backlogs:
        return
    backlogs.sort(key=lambda backlog: (not backlog[0], -backlog[2].calls))
    names = [
        f"{truncate_line(tenant) or 'other tenants'} in {queue}" for tenant, queue, _ in backlogs
    ]
    calls = sum(refusals.calls for _, _, refusals in backlogs)
    age = format_age(max(refusals.last_at for _, _, refusals in backlogs), snapshot.now)
    message = (
        f"strategies_max_backlog is refusing new jobs of {format_names(names)}. "
        f"It has refused {calls:,} of their calls lately, the last one {age} ago. "
        "See what fills the backlog. If that is expected, raise the limit"
    )
    tenant, queue_name, _ = backlogs[0]
    target = {"queue": queue_name, "tenant": tenant} if tenant else {"queue": queue_name}
    hint = build_command("jobs list", **target)
    yield Finding.warning("backlog limit", message, hint, **target).affecting(calls)
