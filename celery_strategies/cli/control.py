"""Commands that change queues. A change applies to all workers from their next fetch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Literal

import click
from celery import Celery

from celery_strategies.admin import Control, connect
from celery_strategies.admin.control import validate_weight
from celery_strategies.admin.formatting import format_count, format_pause
from celery_strategies.admin.snapshot import INDEFINITELY
from celery_strategies.cli.options import (
    CLIContext,
    Duration,
    force_option,
    format_example,
    json_option,
    max_rows_option,
    optional_tenant_argument,
    reset_option,
    tenant_argument,
)
from celery_strategies.cli.output import print_json, print_line, print_table, show_progress
from celery_strategies.settings import ALL_TENANTS, parse_limit_rule


@contextmanager
def _open_control(
    app: Celery, queue: str | None = None, tenant: str | None = None
) -> Iterator[Control]:
    """Connect to the broker. Warn if *tenant* has no jobs in *queue*, since its name may be mistyped."""
    with connect(app) as store:
        control = Control(app, store)
        if queue is not None and tenant is not None:
            known = [name for name in control.get_queue(queue, tenant).tenants if name]
            if tenant not in known:
                matches = get_close_matches(tenant, known, n=1)
                hint = f"; did you mean {matches[0]}?" if matches else ""
                click.echo(
                    f"Note: {tenant} has no queued or running jobs in {queue}{hint}", err=True
                )
        yield control


def _confirm_deletion(description: str) -> None:
    click.confirm(f"Delete {description}? This cannot be undone.", abort=True)


@click.command(epilog=format_example("pause reports acme --for 10m"))
@click.argument("queue")
@optional_tenant_argument
@click.option(
    "--for", "seconds", type=Duration(), help="Resume automatically after 30s, 10m, 2h, 1d, etc."
)
@click.pass_obj
def pause(context: CLIContext, queue: str, tenant: str | None, seconds: float | None) -> None:
    """Pause QUEUE, or one TENANT in it. Running jobs continue."""
    with _open_control(context.app, queue, tenant) as control:
        now_ms = control.snapshot.now_ms
        until_ms = INDEFINITELY if seconds is None else now_ms + round(1000 * seconds)
        control.pause(queue, tenant, until_ms)
    print_line(f"{tenant or queue} is {format_pause(until_ms)}")


@click.command(epilog=format_example("resume reports acme"))
@click.argument("queue")
@optional_tenant_argument
@click.pass_obj
def resume(context: CLIContext, queue: str, tenant: str | None) -> None:
    """Resume QUEUE, or one TENANT in it."""
    with _open_control(context.app, queue, tenant) as control:
        control.resume(queue, tenant)
    print_line(f"{tenant or queue} resumed")


@click.command(epilog=format_example("weight reports acme 3"))
@click.argument("queue")
@tenant_argument
@click.argument("weight", type=float, required=False)
@reset_option
@click.pass_obj
def weight(context: CLIContext, queue: str, tenant: str, weight: float | None, reset: bool) -> None:
    """Override the fair-share weight of TENANT in QUEUE.

    A tenant with WEIGHT 3 gets three times the share of a tenant with weight 1.
    """
    if reset != (weight is None):
        raise click.UsageError("specify either a weight or --reset")
    try:
        validate_weight(weight)
    except ValueError as error:
        raise click.UsageError(f"{error}. To stop a tenant, use `pause`") from None
    with _open_control(context.app, queue, tenant) as control:
        control.set_weight(queue, tenant, weight)
    description = "its default weight" if weight is None else f"weight {weight:g}"
    print_line(f"{tenant} has {description} in {queue}")


@click.command(epilog=format_example("limit reports acme --to 5"))
@click.argument("queue", required=False)
@optional_tenant_argument
@click.option("--name", metavar="NAME", help="Override a task limit. `limits` lists the names.")
@click.option("--to", type=int, metavar="N", help="Maximum number of concurrent jobs.")
@click.option("--rate", metavar="RATE", help="Maximum start rate, such as 10/s, 100/m or 5/h.")
@click.option("--burst", type=int, metavar="N", help="Jobs that the rate lets start at once.")
@reset_option
@click.pass_obj
def limit(
    context: CLIContext,
    /,
    queue: str | None,
    tenant: str | None,
    name: str | None,
    reset: bool,
    **options: int | str | None,
) -> None:
    """Override the limit of QUEUE, of one TENANT in it, or of a task.

    The TENANT '*' applies to every tenant that has no limit of its own.
    """
    if (queue is None) == (name is None):
        raise click.UsageError("specify either a queue or a task limit with --name")
    if reset == any(value is not None for value in options.values()):
        raise click.UsageError("specify either a limit (--to, --rate) or --reset")
    rule = None if reset else parse_limit_rule("limit", options)
    with _open_control(context.app, queue, None if tenant == ALL_TENANTS else tenant) as control:
        if queue is not None:
            control.set_limit(queue, tenant, rule)
        elif name is not None:
            control.set_task_limit(name, rule)
    target = name or (f"{tenant} in {queue}" if tenant else queue)
    labels = {"to": "concurrency", "rate": "rate", "burst": "burst"}
    values = ", ".join(f"{label} {options[key]}" for key, label in labels.items() if options[key])
    print_line(f"{target}: {'reset to its default' if reset else f'limited to {values}'}")


@click.command(epilog=format_example("purge reports acme"))
@click.argument("queue")
@optional_tenant_argument
@force_option
@click.pass_obj
def purge(context: CLIContext, queue: str, tenant: str | None, force: bool) -> None:
    """Delete the queued jobs of QUEUE, or of one TENANT in it.

    Running jobs and dead letters are not affected.
    """
    with _open_control(context.app, queue, tenant) as control:
        if not force:
            counts = control.get_queue(queue).counts
            total = format_count(counts.backlog + counts.scheduled)
            _confirm_deletion(f"{f'the jobs of {tenant}' if tenant else total} in {queue}")
        with show_progress("Deleting jobs"):
            deleted = control.purge(queue, tenant)
    print_line(f"{format_count(deleted)} deleted")


@click.command(epilog=format_example("rollback reports"))
@click.argument("queue")
@click.pass_obj
def rollback(context: CLIContext, queue: str) -> None:
    """Make all jobs of QUEUE visible to stock Celery workers.

    First stop the workers that consume it with -P strategies.
    """
    with _open_control(context.app) as control, show_progress("Moving jobs"):
        moved = control.roll_back(queue)
    print_line(f"{format_count(moved)} moved. Stock workers can now see all jobs of {queue}")


@click.command(name="dead-letters", epilog=format_example("dead-letters reports --retry"))
@click.argument("queue", required=False)
@click.argument("ids", metavar="[TASK_ID]...", nargs=-1)
@click.option("--retry", "action", flag_value="retry", help="Requeue the dead letters.")
@click.option("--discard", "action", flag_value="discard", help="Delete the dead letters.")
@force_option
@max_rows_option
@json_option
@click.pass_obj
def dead_letters(
    context: CLIContext,
    queue: str | None,
    ids: tuple[str, ...],
    action: Literal["retry", "discard"] | None,
    force: bool,
    max_rows: int,
    as_json: bool,
) -> None:
    """List, retry or discard failed jobs that no worker could run.

    Applies to all dead letters, unless QUEUE or TASK_ID narrows the selection.
    """
    with _open_control(context.app) as control:
        letters = control.select_dead_letters(queue, ids or None)
        if action == "retry":
            print_line(f"{format_count(control.retry_dead_letters(letters))} requeued")
        elif action == "discard":
            if not force:
                _confirm_deletion(format_count(len(letters)))
            print_line(f"{format_count(control.discard_dead_letters(letters))} deleted")
        elif as_json:
            print_json(letters)
        elif not letters:
            click.echo("No dead letters.")
        else:
            rows = [
                (letter.queue, letter.task, letter.task_id or letter.entry_id, letter.reason)
                for letter in letters
            ]
            print_table(("queue", "task", "id", "reason"), rows, max_rows)
