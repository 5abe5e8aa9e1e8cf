"""Commands that change queues. A change applies to all workers from their next fetch."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

import click
from celery import Celery

from celery_strategies.admin import Control, collect_snapshot, connect
from celery_strategies.admin.control import validate_weight
from celery_strategies.admin.formatting import (
    format_count,
    format_duration,
    format_pause,
    format_resumption,
)
from celery_strategies.admin.snapshot import INDEFINITELY
from celery_strategies.broker.operations.queries import get_failed_budget
from celery_strategies.cli.options import (
    CLIContext,
    Duration,
    force_option,
    format_example,
    get_actor,
    json_option,
    optional_tenant_argument,
    reset_option,
    tenant_argument,
)
from celery_strategies.cli.output import print_json, print_line, show_progress
from celery_strategies.settings import ALL_TENANTS, parse_limit_rule, validate_name


@contextmanager
def _open_control(
    app: Celery, queue: str | None = None, tenant: str | None = None
) -> Iterator[Control]:
    """Connect to the broker. Warn if *tenant* has no jobs in *queue*, or in any, since its name may be mistyped."""
    with connect(app) as store:
        control = Control(app, store, get_actor())
        if tenant is not None:
            queues = (
                [control.get_queue(queue, tenant)] if queue else control.snapshot.queues.values()
            )
            known = [name for each in queues for name in each.tenants if name]
            if tenant not in known:
                matches = get_close_matches(tenant, known, n=1)
                hint = f"; did you mean {matches[0]}?" if matches else ""
                click.echo(
                    f"Note: {tenant} has no queued or running jobs in {queue or 'any queue'}{hint}",
                    err=True,
                )
        yield control


def _confirm_deletion(description: str) -> None:
    click.confirm(f"Delete {description}? This cannot be undone.", abort=True)


def _describe_target(
    queue: str | None, tenant: str | None, task: str | None, everywhere: str | None
) -> str:
    """Name what a pause applies to. Raise UsageError unless that is one of a queue, a task and a tenant everywhere."""
    if [queue, task, everywhere].count(None) != 2:
        raise click.UsageError(
            "specify either a queue, a task with --task, or a tenant in all queues with --tenant"
        )
    if everywhere is not None:
        return f"tenant {everywhere} in all queues"
    if task is not None:
        return f"task {task}"
    return f"queue {queue}" if tenant is None else f"tenant {tenant} in {queue}"


def _convert_concurrency(text: str) -> int | str:
    """Return a number as an integer. A percentage is validated with the rest of the rule."""
    try:
        return text if "%" in text else int(text)
    except ValueError:
        raise ValueError(f"{text!r} is neither an integer nor a percentage such as 75%") from None


task_option = click.option(
    "--task", metavar="NAME", help="A task in all queues, instead of a queue."
)
everywhere_option = click.option(
    "--tenant",
    "everywhere",
    metavar="NAME",
    type=validate_name,
    help="A tenant in all queues, instead of a queue.",
)


@click.command(epilog=format_example("pause reports acme --for 10m"))
@click.argument("queue", required=False)
@optional_tenant_argument
@task_option
@everywhere_option
@click.option(
    "--for", "seconds", type=Duration(), help="Resume automatically after 30s, 10m, 2h, 1d, etc."
)
@click.pass_obj
def pause(
    context: CLIContext,
    queue: str | None,
    tenant: str | None,
    task: str | None,
    everywhere: str | None,
    seconds: float | None,
) -> None:
    """Pause QUEUE, one TENANT in it, a tenant in all queues, or a task. A tenant's resumable jobs yield."""
    target = _describe_target(queue, tenant, task, everywhere)
    with _open_control(context.app, queue, tenant or everywhere) as control:
        now_ms = control.snapshot.now_ms
        until_ms = INDEFINITELY if seconds is None else now_ms + round(1000 * seconds)
        if everywhere is not None:
            control.pause_tenant(everywhere, until_ms)
        elif queue is None:
            control.pause_task(str(task), until_ms)
        else:
            control.pause(queue, tenant, until_ms)
    print_line(f"{target} is {format_pause(until_ms)}")


@click.command(epilog=format_example("resume reports acme"))
@click.argument("queue", required=False)
@optional_tenant_argument
@task_option
@everywhere_option
@click.pass_obj
def resume(
    context: CLIContext,
    queue: str | None,
    tenant: str | None,
    task: str | None,
    everywhere: str | None,
) -> None:
    """Resume QUEUE, one TENANT in it, a tenant in all queues, or a task."""
    target, remaining = _describe_target(queue, tenant, task, everywhere), []
    with _open_control(context.app, queue, tenant) as control:
        if everywhere is not None:
            was_paused = control.resume_tenant(everywhere)
            remaining = control.find_queues_pausing(everywhere)
        elif queue is None:
            was_paused = control.resume_task(str(task))
        else:
            was_paused = control.resume(queue, tenant)
    print_line(f"{target} {format_resumption(was_paused, remaining)}")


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


@click.command(epilog=format_example("limit --tenant acme --to 5"))
@click.argument("queue", required=False)
@optional_tenant_argument
@everywhere_option
@click.option("--name", metavar="NAME", help="Override a task limit. `limits` lists the names.")
@click.option(
    "--to",
    metavar="N|N%",
    type=_convert_concurrency,
    help="Maximum number of concurrent jobs, or a share of the slots such as 75%.",
)
@click.option("--rate", metavar="RATE", help="Maximum start rate, such as 10/s, 100/m or 5/h.")
@click.option("--burst", type=int, metavar="N", help="Jobs that the rate lets start at once.")
@reset_option
@click.pass_obj
def limit(
    context: CLIContext,
    /,
    queue: str | None,
    tenant: str | None,
    everywhere: str | None,
    name: str | None,
    reset: bool,
    **options: int | str | None,
) -> None:
    """Override the limit of QUEUE, of one TENANT in it, of a tenant in all queues, or of a task.

    The TENANT '*' applies to every tenant that has no limit of its own.
    """
    if [queue, everywhere, name].count(None) != 2:
        raise click.UsageError(
            "specify either a queue, a tenant with --tenant, or a task limit with --name"
        )
    if reset == any(value is not None for value in options.values()):
        raise click.UsageError("specify either a limit (--to, --rate) or --reset")
    rule = None if reset else parse_limit_rule("limit", options, is_for_task=name is not None)
    tenant = tenant or everywhere
    with _open_control(context.app, queue, None if tenant == ALL_TENANTS else tenant) as control:
        if name is None:
            control.set_limit(queue, tenant, rule)
        else:
            control.set_task_limit(name, rule)
    target = name or (f"{tenant} in {queue or 'all queues'}" if tenant else queue)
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

    Running and failed jobs are not affected.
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


@click.command(epilog=format_example("retention --jobs 50000 --age 60d"))
@click.option(
    "--jobs", "max_jobs", type=click.IntRange(0, 10**15), help="Jobs in each queue. 0 keeps none."
)
@click.option(
    "--megabytes", type=click.IntRange(0, 10**9), help="Memory for the jobs of all queues."
)
@click.option("--auto-size", is_flag=True, help="Let that memory follow maxmemory, as by default.")
@click.option(
    "--age", "max_age", type=Duration(), help="Time since the failure, such as 12h or 7d."
)
@force_option
@json_option
@click.pass_obj
def retention(
    context: CLIContext,
    max_jobs: int | None,
    megabytes: int | None,
    auto_size: bool,
    max_age: float | None,
    force: bool,
    as_json: bool,
) -> None:
    """Show or change how many failed jobs are kept.

    The oldest are dropped first. A job that has never started is dropped only if Redis is nearly full.
    """
    if auto_size and megabytes is not None:
        raise click.UsageError("--auto-size and --megabytes exclude each other")
    values = {
        "max_jobs": max_jobs,
        "max_bytes": megabytes and megabytes * 10**6,
        "max_age": max_age,
    }
    changes: dict[str, Any] = {
        name: int(value) for name, value in values.items() if value is not None
    }
    if auto_size:
        changes["max_bytes"] = None
    with _open_control(context.app) as control:
        previous = control.snapshot.retention
        limits = previous._replace(**changes)
        budget = get_failed_budget(control.store, limits)
        is_lower = (
            limits.max_jobs < previous.max_jobs
            or limits.max_age < previous.max_age
            or budget < control.snapshot.failed_budget
        )
        if is_lower and not force:
            _confirm_deletion("the failed jobs that exceed the lower limits")
        if changes:
            with show_progress("Dropping failed jobs"):
                control.set_retention(limits)
        queues = collect_snapshot(context.app, control.store).queues.values()
    dropped = {queue.name: queue.failed_dropped for queue in queues if queue.failed_dropped}
    if as_json:
        print_json({**limits._asdict(), "budget": budget, "dropped": dropped})
        return
    print_line(
        f"Each queue keeps up to {format_count(limits.max_jobs, 'failed job')} for "
        f"{format_duration(limits.max_age)}, and all queues share {round(budget / 10**6, 1):g} MB"
    )
    for name, count in dropped.items():
        print_line(f"{name}: {format_count(count)} dropped so far")
