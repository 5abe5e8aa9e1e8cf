"""Compare an app's settings with its workers and its jobs.

``worker/checks/setup.py`` has the checks of the app alone.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import kombu
from celery import Celery

from celery_strategies.admin.formatting import format_count
from celery_strategies.admin.snapshot import Queue, Snapshot
from celery_strategies.broker.models import QueueOptions
from celery_strategies.broker.queues import build_queue_options
from celery_strategies.publishing.second_apps import find_second_apps
from celery_strategies.settings import DEFAULT_PRIORITY_STEPS, Settings
from celery_strategies.worker.checks.registry import Finding, register
from celery_strategies.worker.checks.setup import find_unknown_queues

#: Fair share without any tenant is reported after this many jobs. The first one or two may be system jobs.
MIN_STARTS = 3


@register("fleet")
def check_settings(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report jobs in priority lists that a worker with this app's settings does not consume, and other mismatches."""
    with app.connection_for_read() as connection:
        steps = (connection.transport_options or {}).get("priority_steps", DEFAULT_PRIORITY_STEPS)
    for queue in snapshot.queues.values():
        consumed = settings.get_priority_steps(app.amqp.queues.get(queue.name, queue.name), steps)
        for job_list in queue.kombu_lists:
            if job_list.priority not in consumed:
                jobs = f"{format_count(job_list.length)} with priority {job_list.priority}"
                message = f"{queue.name} has {jobs}, which no worker consumes"
                hint = "strategies_priority_levels must be the same for producers and workers"
                yield Finding("priorities", message, hint)
        yield from _check_queue(settings, queue)


def _check_queue(settings: Settings, queue: Queue) -> Iterator[Finding]:
    """Warn about workers whose settings differ from this app's."""
    expected = build_queue_options(kombu.Queue(queue.name), settings)
    is_excluded = queue.name in settings.fair_share_exclude
    if settings.fair_share and queue.consumers and queue.has_tenants == is_excluded:
        message = f"the workers of {queue.name} do not use fair share, but this app enables it"
        if is_excluded:
            message = f"the workers of {queue.name} use fair share, but this app excludes the queue"
        yield Finding.warning("fair share", message, "restart them with the same settings")
    elif queue.consumers and _normalize_limits(expected) != _normalize_limits(queue.options):
        message = f"the workers of {queue.name} and this app have different strategies_limits"
        hint = "use the same settings everywhere: those of the newest live worker apply"
        yield Finding.warning("limits", message, hint)


@register("fleet")
def check_queue_names(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Report the queues in the settings that the app, the workers and Redis know nothing of."""
    if snapshot.workers:  # Before the first deploy, any name may be right.
        yield from find_unknown_queues(app, settings, snapshot.queues)


@register("fleet")
def check_tenants(
    app: Celery, settings: Settings, _: object, snapshot: Snapshot
) -> Iterator[Finding]:
    """Warn about waiting jobs that lack their tenant, or else if no job has ever had one."""
    queues = [queue for queue in snapshot.queues.values() if queue.has_tenants]
    has_any_tenant = any(map(_has_seen_tenants, queues))
    # The jobs of an ordered queue may lack tenants on purpose. The check `tenant order` says what to do instead.
    queues = [queue for queue in queues if not queue.options.single_active]
    if settings.has_resolver:
        hint = "check what the tenant function returns, and that producers import celery_strategies"
    else:
        example = {settings.tenant_header: "acme"}
        hint = f"pass the tenant in a header, as in apply_async(headers={example})"
        if has_any_tenant:  # The callers have chosen which queues have tenants.
            queues = list(filter(_has_seen_tenants, queues))
    messages = list(_describe_jobs_without_tenant(queues))
    starts = sum(queue.usage_counters.total.starts for queue in queues)
    if settings.fair_share and not (messages or has_any_tenant) and starts >= MIN_STARTS:
        messages = [f"fair share is on, but {format_count(starts)} started, and none had a tenant"]
    if messages and any(find_second_apps(app, settings)):
        messages = []  # Another check names that cause, and its cure.
    return (Finding.warning("fair share", message, hint) for message in messages)


def _describe_jobs_without_tenant(queues: list[Queue]) -> Iterator[str]:
    for queue in queues:
        if (no_tenant := queue.tenants.get(None)) and no_tenant.backlog:
            yield f"{queue.name} has {format_count(no_tenant.backlog)} with no tenant"


def _has_seen_tenants(queue: Queue) -> bool:
    """Return whether a queue has a job of any tenant, or has had one since its counters were created."""
    counters = queue.usage_counters
    return any(queue.tenants) or any(counters.tenants) or counters.others.starts > 0


def _normalize_limits(options: QueueOptions) -> object:
    """Return the configured limits in a comparable form. Floats are rounded, since Lua stores fewer digits."""
    limits = (options.queue_limit, options.tenant_default_limit, dict(options.tenant_limits))
    return json.loads(json.dumps(limits), parse_float=lambda text: round(float(text), 6))
