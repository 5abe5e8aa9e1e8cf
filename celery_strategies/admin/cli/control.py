"""Commands that change queues. A change applies to all workers from their next fetch."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import click

from celery_strategies.admin import Change, Client
from celery_strategies.admin.cli.options import (
    Duration,
    force_option,
    format_example,
    json_option,
    pass_client,
    queue_option,
    reset_option,
    single_option,
    target_options,
)
from celery_strategies.admin.cli.output import print_json, print_line, show_progress
from celery_strategies.admin.formatting import (
    MAX_LISTED_NAMES,
    build_command,
    format_count,
    format_duration,
    format_names,
)
from celery_strategies.admin.migration.removal import RemovalResult
from celery_strategies.admin.migration.rollback import RollbackResult
from celery_strategies.admin.targets import expand_wildcard
from celery_strategies.errors import StrategiesError


def _print_change(change: Change) -> None:
    if change.warning:
        print_line(f"Note: {change.warning}", err=True)
    print_line(change.description)


def _convert_concurrency(text: str) -> int | str:
    """Return a number as an integer. A percentage is validated with the rest of the rule."""
    try:
        return text if "%" in text or text in ("unlimited", "default") else int(text)
    except ValueError:
        message = (
            f"{text!r} is neither an integer nor a percentage such as 75%, 'unlimited' or 'default'"
        )
        raise click.BadParameter(message) from None


def _convert_burst(text: str) -> int | str:
    """Return a number as an integer. Any other text is validated with the rest of the rule."""
    return int(text) if text.isdecimal() else text


@click.command(epilog=format_example("pause --queue reports --tenant acme --for 10m"))
@target_options
@click.option(
    "--for", "duration", type=Duration(), help="Resume automatically after 30s, 10m, 2h, 1d, etc."
)
@pass_client
def pause(client: Client, **options: Any) -> None:
    """Pause a queue, a tenant in one queue or in all, or a task. A tenant's resumable jobs yield."""
    _print_change(client.pause(**options))


@click.command(epilog=format_example("resume --queue reports --tenant acme"))
@target_options
@pass_client
def resume(client: Client, **target: str) -> None:
    """Resume a queue, a tenant in one queue or in all, or a task."""
    _print_change(client.resume(**target))


@click.command(epilog=format_example("set-weight --queue reports --tenant acme --to 3"))
@single_option(
    "-Q", "--queue", metavar="NAME", required=True, help="The queue in which the weight applies."
)
@single_option("--tenant", metavar="NAME", required=True, help="The tenant.")
@click.option("--to", type=float, metavar="WEIGHT", help="3 is three times the share of 1.")
@reset_option
@pass_client
def set_weight(client: Client, reset: bool, **options: Any) -> None:
    """Override the fair-share weight of a tenant in a queue."""
    if reset == ("to" in options):
        raise click.UsageError("specify either a weight or --reset")
    _print_change(client.set_weight(**options, reset=reset))


@click.command(epilog=format_example("set-limit --tenant acme --to 5"))
@target_options
@click.option(
    "--to",
    metavar="N|N%",
    type=_convert_concurrency,
    help="Maximum number of concurrent jobs, or a share of the slots such as 75%.",
)
@click.option("--rate", metavar="RATE", help="Maximum start rate, such as 10/s, 100/m or 5/h.")
@click.option(
    "--burst", type=_convert_burst, metavar="N", help="Jobs that the rate lets start at once."
)
@reset_option
@pass_client
def set_limit(client: Client, reset: bool, **options: Any) -> None:
    """Override the limit of a queue, of a tenant in one queue or in all, or of a task.

    Only the parts that you name change. The value 'unlimited' lifts --to or --rate, and 'default' returns one part to
    the code or the settings.

    The tenant '*' sets the default for each tenant. --task takes a name that `limits` lists.
    """
    if reset != options.keys().isdisjoint(("to", "rate", "burst")):
        raise click.UsageError("specify either a limit (--to, --rate) or --reset")
    _print_change(client.set_limit(**expand_wildcard(options), reset=reset))


@click.command(epilog=format_example("rollback --queue reports"))
@queue_option
@pass_client
def rollback(client: Client, queue: str | None = None) -> None:
    """Make the jobs of all queues, or of one, visible to stock Celery workers.

    First tell the workers that consume them with -P strategies to stop. They may still be finishing their jobs.
    """
    with show_progress("Moving jobs"):
        result = client.rollback() if queue is None else client.rollback(queue)
    for line in _describe_rollback(result):
        print_line(line)
    problems = []
    if result.hidden:
        counts = ", ".join(
            f"{format_count(count)} in {name}" for name, count in result.hidden.items()
        )
        problems.append(
            f"stock workers still cannot see {counts}. "
            "Deploy producers without priority levels and @debounce, and run rollback again"
        )
    if result.unreported:
        counts = ", ".join(
            f"{format_count(count, 'ended job')} in {name}"
            for name, count in result.unreported.items()
        )
        problems.append(
            f"Celery has not been told of {counts}. "
            "Run rollback again with -A, where the app's tasks can be imported and its result backend is reachable"
        )
    if problems:
        raise StrategiesError(". ".join(problems))


def _describe_moved_jobs(result: RollbackResult) -> Iterator[str]:
    """Yield a line for each queue. If many queues had nothing to move, those share one line."""
    noteworthy = {*result.failed, *result.levels, *result.hidden}
    idle = [name for name, count in result.moved.items() if not count and name not in noteworthy]
    jobs = "waiting jobs" if result.running else "jobs"
    if len(idle) <= MAX_LISTED_NAMES:
        idle = []
    for name, count in result.moved.items():
        if name in result.hidden:
            yield f"{format_count(count)} moved in {name}"
        elif name not in idle:
            exception = " that have not failed" if name in result.failed else ""
            yield f"{format_count(count)} moved. Stock workers can now see all {jobs} of {name}{exception}"
    if idle:
        queues = f"{format_count(len(idle), 'queue')}: {format_names(idle)}"
        yield f"No job needed moving in {queues}. Stock workers can now see all of their {jobs}"


def _describe_rollback(result: RollbackResult) -> Iterator[str]:
    """Yield a line for each thing that a rollback has done or left."""
    yield from _describe_moved_jobs(result)
    for name, count in result.levels.items():
        yield (
            f"{name} has priority levels, whose lists stock workers do not read: {format_count(count)} left those "
            "lists. Producers must drop the levels first. If one has not, deploy it and run rollback again"
        )
    for name in result.silent:
        yield f"{name} was silent, and is now taken for dead. If it was just cut off, its jobs may run twice"
    if result.lost:
        yield f"{format_count(result.lost)} of dead workers failed: a job that was acknowledged early cannot run again"
    if result.reported:
        yield f"{format_count(result.reported, 'ended job')} reported to Celery"
    for name, count in result.failed.items():
        yield (
            f"{name} keeps {format_count(count, 'failed job')}, which stock workers never remove. "
            f"See `{build_command('jobs list', queue=name, state='failed')}`"
        )
    for name, count in result.history.items():
        yield f"{name} keeps a history of {format_count(count)}, which stock workers never remove"
    for override in result.overrides:
        yield f"Stock workers ignore {override}"
    if result.revokes:
        yield (
            f"Stock workers ignore {format_count(result.revokes, 'stored revoke')}. "
            "If a revoked job still waits, delete it with `celery strategies jobs delete`"
        )
    for name, count in result.running.items():
        yield (
            f"{name} is stopping, and still runs {format_count(count)}. If it is killed before it has finished, "
            "run rollback again: no stock worker recovers its jobs"
        )


@click.command("remove-data", epilog=format_example("remove-data --dry-run"))
@click.option("--dry-run", is_flag=True, help="Only check and count.")
@force_option
@pass_client
def remove_data(client: Client, dry_run: bool, force: bool) -> None:
    """Delete all of this package's data from Redis, after a rollback.

    It refuses while a worker is registered, or a waiting job would be lost. The jobs in Kombu's lists stay.
    """
    if not (dry_run or force):
        planned = _describe_removal(client.remove_data(dry_run=True))
        click.confirm(f"Delete {planned}? This cannot be undone.", abort=True)
    with show_progress("Scanning keys"):
        result = client.remove_data(dry_run=dry_run)
    print_line(f"{'Would delete' if dry_run else 'Deleted'} {_describe_removal(result)}")
    if skipped := result.skipped_keys:
        print_line(
            f"Skipped {format_count(len(skipped), 'key')} of other programs, such as {skipped[0]}"
        )


def _describe_removal(result: RemovalResult) -> str:
    return (
        f"{format_count(result.keys, 'key')}, with {format_count(result.failed, 'failed job')} "
        f"and a history of {format_count(result.history)}"
    )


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
@pass_client
def retention(client: Client, auto_size: bool, force: bool, as_json: bool, **values: float) -> None:
    """Show or change how many failed jobs are kept.

    The oldest failed job is dropped first. If one tenant has over a quarter of them, that tenant's oldest is dropped
    instead. Jobs that no worker could run have a memory budget of their own.
    """
    changes: dict[str, Any] = {name: int(value) for name, value in values.items()}
    if auto_size and "megabytes" in changes:
        raise click.UsageError("--auto-size and --megabytes exclude each other")
    if auto_size or "megabytes" in changes:
        changes["max_bytes"] = None if auto_size else changes.pop("megabytes") * 10**6
    snapshot = client.get_snapshot()
    if changes:
        previous = snapshot.retention._replace(max_bytes=snapshot.failed_budget)
        # The automatic size may be lower too.
        if not force and any((new or 0) < getattr(previous, name) for name, new in changes.items()):
            click.confirm(
                "Delete the failed jobs that exceed the lower limits? This cannot be undone.",
                abort=True,
            )
        with show_progress("Dropping failed jobs"):
            client.set_retention(**changes)
        snapshot = client.get_snapshot()
    limits = snapshot.retention
    budget = snapshot.failed_budget
    queues = snapshot.queues.values()
    dropped = {queue.name: queue.failed_dropped for queue in queues if queue.failed_dropped}
    if as_json:
        print_json(
            {
                "max_jobs": limits.max_jobs,
                "max_bytes": limits.max_bytes,
                "max_age": limits.max_age,
                "budget": budget,
                "dropped": dropped,
            }
        )
        return
    print_line(
        f"Each queue keeps up to {format_count(limits.max_jobs, 'failed job')} for "
        f"{format_duration(limits.max_age)}, and all queues share {round(budget / 10**6, 1):g} MB"
    )
    for name, count in dropped.items():
        print_line(f"{name}: {format_count(count)} dropped so far")
