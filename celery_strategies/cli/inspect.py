"""Read-only commands: ``status``, ``tenants``, ``limits`` and ``explain``."""

from __future__ import annotations

import time
from dataclasses import asdict

import click

from celery_strategies.admin import (
    JobState,
    Snapshot,
    collect_snapshot,
    connect,
    explain_job,
    find_job,
)
from celery_strategies.admin.formatting import (
    format_count,
    format_duration,
    format_pause,
    format_rate,
    format_tenant,
)
from celery_strategies.admin.snapshot import Queue
from celery_strategies.cli.options import CLIContext, format_example, json_option, max_rows_option
from celery_strategies.cli.output import Cell, print_json, print_line, print_table, show_progress


@click.command()
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
@json_option
@click.pass_obj
def status(context: CLIContext, watch: bool, as_json: bool) -> None:
    """Show the job counts of each queue, and the workers."""
    with connect(context.app) as store:
        while True:
            snapshot = collect_snapshot(context.app, store)
            if as_json:
                _print_status_json(snapshot)
            else:
                if watch:
                    click.clear()
                _print_queues(snapshot)
                click.echo()
                _print_workers(snapshot)
            if not watch:
                break
            time.sleep(1)


def _print_status_json(snapshot: Snapshot) -> None:
    """Print the queues and workers as JSON."""
    queues = {
        queue.name: {
            **asdict(queue.counts),
            "ready": snapshot.count_ready_jobs(queue),
            "consumers": [worker.name for worker in queue.consumers],
            "standby": [worker.name for worker in queue.standby],
            "lock_holder": queue.lock_holder,
            "paused_until_ms": queue.limit.paused_until_ms,
        }
        for queue in snapshot.queues.values()
    }
    print_json({"queues": queues, "workers": snapshot.workers})


def _print_queues(snapshot: Snapshot) -> None:
    """Print the table of queues."""
    rows: list[tuple[Cell, ...]] = [
        (
            queue.name,
            *(queue.counts[state] for state in JobState),
            len(queue.consumers),
            _format_notes(queue),
        )
        for queue in snapshot.queues.values()
    ]
    print_table(("queue", *(state.value for state in JobState), "consumers", ""), rows)


def _print_workers(snapshot: Snapshot) -> None:
    """Print the table of workers."""
    if not snapshot.workers:
        click.echo("No worker is running with -P strategies.")
        return
    rows = []
    for worker in snapshot.workers:
        age = format_duration((snapshot.now_ms - worker.last_heartbeat_ms) / 1000)
        heartbeat = f"{age} ago" if worker.is_alive else f"{age} ago: dead"
        slots = f"{len(worker.running_jobs)} of {worker.slots} busy"
        rows.append(
            (worker.name, heartbeat, slots, worker.pool, worker.strategy, ",".join(worker.queues))
        )
    print_table(("worker", "heartbeat", "slots", "pool", "strategy", "queues"), rows)


def _format_notes(queue: Queue) -> str:
    """Describe the pause, the lock holder and the standby workers of a queue, if it has any."""
    notes = []
    if queue.limit.paused_until_ms:
        notes.append(format_pause(queue.limit.paused_until_ms))
    if queue.lock_holder:
        notes.append(f"locked by {queue.lock_holder}")
    if queue.standby:
        notes.append(f"standby: {', '.join(worker.name for worker in queue.standby)}")
    return "; ".join(notes)


@click.command(epilog=format_example("tenants reports"))
@click.argument("queue_name", metavar="[QUEUE]", required=False)
@max_rows_option
@json_option
@click.pass_obj
def tenants(context: CLIContext, queue_name: str | None, max_rows: int, as_json: bool) -> None:
    """Show the job counts of each tenant, in all queues or in QUEUE."""
    with connect(context.app) as store:
        snapshot = collect_snapshot(context.app, store)
    queues = [queue for queue in snapshot.select_queues(queue_name) if queue.has_tenants]
    if as_json:
        print_json({queue.name: list(queue.tenants.values()) for queue in queues})
        return
    if not queues:
        click.echo("No tenants: start a worker with the setting strategies_fair_share.")
    for queue in queues:
        _print_tenants(queue, max_rows)


def _print_tenants(queue: Queue, max_rows: int) -> None:
    """Print the table of a queue's tenants."""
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
            f"{tenant.weight:g}",
            tenant.limit.concurrency,
            format_pause(tenant.limit.paused_until_ms) if tenant.limit.paused_until_ms else None,
        )
        for tenant in queue.tenants.values()
    ]
    headers = ("tenant", "waiting", "throttled", "paused", "running", "weight", "limit", "")
    print_table(headers, rows, max_rows)


@click.command()
@max_rows_option
@json_option
@click.pass_obj
def limits(context: CLIContext, max_rows: int, as_json: bool) -> None:
    """Show the limits in use, with their running jobs and backlog."""
    with connect(context.app) as store:
        active = collect_snapshot(context.app, store).get_active_limits()
    if as_json:
        print_json(active)
    elif not active:
        click.echo("No limits are in use.")
    else:
        rows = [
            (
                limit.name,
                limit.concurrency,
                format_rate(limit.interval_ms),
                len(limit.running_jobs),
                limit.backlog,
            )
            for limit in active
        ]
        print_table(("limit", "concurrency", "rate", "running", "backlog"), rows, max_rows)


@click.command(epilog=format_example("explain TASK_ID --json"))
@click.argument("task_id")
@json_option
@click.pass_obj
def explain(context: CLIContext, task_id: str, as_json: bool) -> None:
    """Show the state of the job TASK_ID, and why it is not running."""
    with connect(context.app) as store, show_progress("Searching the queues"):
        snapshot = collect_snapshot(context.app, store)
        job = find_job(store, snapshot, task_id)
        reasons = explain_job(store, snapshot, job)
    if as_json:
        print_json(
            {
                "task": job.message.task,
                "queue": job.queue,
                "state": job.state,
                "description": job.description,
                "reasons": reasons,
            }
        )
    else:
        print_line(f"{job.message.task} in {job.queue} {job.description}")
        for reason in reasons:
            print_line(f"  {reason.step.value}: {reason.message}")
