"""The ``tenants`` command: each tenant's jobs, and what it has used."""

from __future__ import annotations

from dataclasses import fields

import click

from celery_strategies.admin import MAX_PERIOD, Client, Usage, UsageByTenant
from celery_strategies.admin.checks.crowding import find_crowding
from celery_strategies.admin.formatting import (
    OTHERS,
    format_command,
    format_concurrency,
    format_count,
    format_duration,
    format_fraction,
    format_latency,
    format_pause,
    format_runtime,
    format_tenant,
    format_time,
)
from celery_strategies.admin.snapshot import Queue, TenantState
from celery_strategies.cli.options import (
    Duration,
    format_example,
    get_app_option,
    json_option,
    max_rows_option,
    pass_client,
)
from celery_strategies.cli.output import Cell, print_json, print_line, print_table


@click.command(epilog=format_example("tenants --queue reports --last 2h"))
@click.option("-Q", "--queue", "queue_name", metavar="NAME", help="Only this queue.")
@click.option(
    "--last",
    "period",
    type=Duration(),
    default="5m",
    show_default=True,
    help="The period of the usage, at most 24h.",
)
@max_rows_option
@json_option
@pass_client
def tenants(
    client: Client, period: float, max_rows: int, as_json: bool, queue_name: str | None = None
) -> None:
    """Show the job counts and the usage of each tenant, in all queues or in one."""
    if not 0 < period <= MAX_PERIOD:
        raise click.BadParameter("must be more than 0s and at most 24h", param_hint="--last")
    snapshot = client.get_snapshot(period)
    queues = [queue for queue in snapshot.select_queues(queue_name) if queue.has_tenants]
    if as_json:
        print_json({queue.name: _describe_tenants(queue) for queue in queues})
        return
    if not queues:
        click.echo("No tenants: start a worker with the setting strategies_fair_share.")
    for index, queue in enumerate(queues):
        if index:
            click.echo()
        _print_jobs(queue, max_rows)
        if not queue.usage.total.is_empty:
            _print_usage(queue.name, queue.usage, max_rows)
    for crowding in find_crowding(snapshot):
        if queue_name in (None, crowding.queue, *(waiter.queue for waiter in crowding.waiters)):
            click.echo()
            print_line(crowding.message)
            print_line(f"  -> {format_command(crowding.hint, get_app_option())}")


def _describe_tenants(queue: Queue) -> list[dict[str, object]]:
    """Return a queue's tenants for JSON. If some usage has no name, a last entry has that and nothing else."""
    usage, names = queue.usage, [*(each.name for each in fields(TenantState)), "limit"]
    entries = [
        {name: getattr(tenant, name) for name in names}
        | {"usage": tenant.usage and _describe_usage(usage, tenant.usage)}
        for tenant in queue.tenants.values()
    ]
    if not usage.others.is_empty:
        counts = dict.fromkeys(("waiting", "throttled", "paused", "running"), 0)
        others = {"name": OTHERS, "usage": _describe_usage(usage, usage.others)}
        entries.append({**dict.fromkeys(names), **counts, **others})
    return entries


def _describe_usage(whole: UsageByTenant, usage: Usage) -> dict[str, object]:
    """Return the figures of one part of a queue's usage. Times are in seconds."""
    return {
        "period": whole.seconds,
        "slot_seconds": round(usage.slot_seconds, 6),
        "share": whole.get_share(usage),
        "starts": usage.starts,
        "failures": usage.failures,
        "mean_wait": usage.mean_wait,
        "p50_wait": usage.p50_wait,
        "p95_wait": usage.p95_wait,
    }


def _print_usage(queue: str, whole: UsageByTenant, max_rows: int) -> None:
    """Print the table of a queue's usage, heaviest tenant first. The rows that do not fit are summed."""
    click.echo()
    print_line(
        f"Usage of {queue} since {format_time(whole.start)} ({format_duration(whole.seconds)})"
    )
    shown = whole.keep_heaviest(max_rows or len(whole.tenants))
    parts = [(format_tenant(name), usage) for name, usage in shown.tenants.items()]
    if not shown.others.is_empty:
        parts.append((OTHERS, shown.others))
    rows: list[tuple[Cell, ...]] = [
        (
            name,
            format_runtime(usage.slot_seconds),
            format_fraction(whole.get_share(usage)),
            f"{whole.get_mean_slots(usage):,.2f}",
            usage.starts,
            usage.failures,
            format_runtime(usage.p50_wait),
            format_runtime(usage.p95_wait),
        )
        for name, usage in parts
    ]
    headers = ("tenant", "slot time", "share", "mean slots", "starts", "failures")
    print_table((*headers, "p50 wait", "p95 wait"), rows)


def _print_jobs(queue: Queue, max_rows: int) -> None:
    """Print the table of a queue's tenants with their jobs."""
    title = f"{queue.name}: {format_count(len(queue.tenants), 'tenant')}"
    if queue.unclassified:
        title += f", and {format_count(queue.unclassified)} not yet classified by tenant"
    print_line(title)
    rows = [
        (
            format_tenant(tenant.name),
            tenant.waiting,
            tenant.throttled,
            tenant.paused,
            tenant.running,
            format_latency(tenant.latency),
            f"{tenant.weight:g}",
            format_concurrency(tenant.limit),
            format_pause(tenant.limit.paused_until) if tenant.limit.paused_until else None,
        )
        for tenant in queue.tenants.values()
    ]
    headers = (
        "tenant",
        "waiting",
        "throttled",
        "paused",
        "running",
        "latency",
        "weight",
        "limit",
        "",
    )
    if rows:
        print_table(headers, rows, max_rows)
