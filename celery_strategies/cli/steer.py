"""The commands that change what is fetched next. Each holds from the next fetch on."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any

import click

from celery_strategies.admin import dead, words
from celery_strategies.admin import steer as steering
from celery_strategies.admin.connect import reach
from celery_strategies.admin.system import FOREVER, Queue, System, look
from celery_strategies.broker.keys import Limit
from celery_strategies.broker.store import Store
from celery_strategies.cli.output import AS_JSON, ROWS, example, print_json, print_table, say
from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.publishing.limits import get_limit_names
from celery_strategies.publishing.tenant import MAX_WEIGHT, MIN_WEIGHT
from celery_strategies.settings import load_settings, parse_limit_rule, validate_name

SECONDS = {"s": 1, "m": 60, "h": 3600, "d": 86400}


class Span(click.ParamType):
    """A length of time, such as 10m, in seconds."""

    name = "time"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        match = re.fullmatch(r"(\d+(?:\.\d+)?)([smhd])", value)
        if match is None:
            self.fail("must be a time such as 30s, 10m, 2h or 1d", param, ctx)
        return float(match[1]) * SECONDS[match[2]]


def _tenant(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    try:
        # "" would stand for the whole queue: somebody's variable was empty.
        return "" if value is None else validate_name(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


QUEUE = click.argument("queue")
TENANT = click.argument("tenant", callback=_tenant)
ANY_TENANT = click.argument("tenant", callback=_tenant, required=False)
FORCE = click.option("-f", "--force", is_flag=True, help="Do not ask.")
RESET = click.option("--reset", is_flag=True, help="Go back to what the settings and the code say.")


def find(app: Any, store: Store, queue: str, tenant: str) -> tuple[System, Queue]:
    """Find a queue. Raises StrategiesError if it is unknown, or has no tenants."""
    system = look(app, store)
    found = system.queue(queue)
    if tenant and not found.has_tenants:
        remedy = "set strategies_fair_share, and restart the workers that read it"
        raise StrategiesError(f"{queue} has no tenants: {remedy}")
    if tenant not in (*found.tenants, ""):
        close = get_close_matches(tenant, found.tenants, n=1)
        hint = f"; did you mean {close[0]}?" if close else ""
        click.echo(f"Note: {tenant} has no jobs in {queue} now{hint}", err=True)
    return system, found


@contextmanager
def at(app: Any, queue: str, tenant: str = "") -> Iterator[tuple[Store, System, Queue]]:
    """Connect, and :func:`find` a queue."""
    with reach(app) as store:
        yield (store, *find(app, store, queue, tenant))


@click.command(epilog=example("pause reports acme --for 10m"))
@QUEUE
@ANY_TENANT
@click.option("--for", "seconds", type=Span(), metavar="TIME", help="Such as 30s, 10m, 2h or 1d.")
@click.pass_obj
def pause(obj: Any, queue: str, tenant: str, seconds: float | None) -> None:
    """Start no more jobs of QUEUE, or of one TENANT in it. Running jobs continue."""
    with at(obj.app, queue, tenant) as (store, system, found):
        until = FOREVER if seconds is None else system.now + round(1000 * seconds)
        store.pause(found.name, tenant, until)
    say(f"{tenant or queue} is {words.pause(until)}")


@click.command(epilog=example("resume reports acme"))
@QUEUE
@ANY_TENANT
@click.pass_obj
def resume(obj: Any, queue: str, tenant: str) -> None:
    """End the pause of QUEUE, or of one TENANT in it."""
    with at(obj.app, queue, tenant) as (store, _, found):
        store.pause(found.name, tenant, None)
    say(f"{tenant or queue} is not paused")


@click.command(epilog=example("weight reports acme 3"))
@QUEUE
@TENANT
@click.argument("weight", type=float, required=False)
@RESET
@click.pass_obj
def weight(obj: Any, queue: str, tenant: str, weight: float | None, reset: bool) -> None:
    """Give TENANT more or less of QUEUE. With WEIGHT 3 it gets three jobs for each one of the others."""
    if reset != (weight is None):
        raise click.UsageError("name a weight, or --reset")
    if weight is not None and not MIN_WEIGHT <= weight <= MAX_WEIGHT:
        rule = f"a weight is a number from {MIN_WEIGHT:f} to {MAX_WEIGHT:.0f}"
        raise click.UsageError(f"{rule}. To stop a tenant, use `pause`")
    with at(obj.app, queue, tenant) as (store, _, _):
        store.set_weight(queue, tenant, weight)
    shown = "the weight that comes with its jobs" if weight is None else f"weight {weight:g}"
    say(f"{tenant} has {shown} in {queue}")


@click.command(epilog=example("limit reports acme --to 5"))
@click.argument("queue", required=False)
@ANY_TENANT
@click.option("--name", metavar="NAME", help="Change a task's limit. `limits` lists the names.")
@click.option("--to", type=int, metavar="N", help="How many jobs may run at once.")
@click.option("--rate", metavar="RATE", help="How many may start, such as 10/s, 100/m or 5/h.")
@click.option("--burst", type=int, metavar="N", help="How many of these may start together.")
@RESET
@click.pass_obj
def limit(
    obj: Any, /, queue: str | None, tenant: str, name: str | None, reset: bool, **rule: Any
) -> None:
    """Limit the jobs of QUEUE, or of one TENANT in it. '*' is each tenant without a limit of its own."""
    if (queue is None) == (name is None):
        raise click.UsageError("name a queue, or a limit of tasks with --name")
    if reset == any(value is not None for value in rule.values()):
        raise click.UsageError("say what the limit is, with --to or --rate, or --reset it")
    numbers: Any = {} if reset else parse_limit_rule("limit", rule)
    with reach(obj.app) as store:
        if queue:
            find(obj.app, store, queue, "" if tenant == "*" else tenant)
        else:
            check_limit(obj.app, look(obj.app, store), name or "")
        store.set_limit(
            Limit(name or tenant, *numbers), queue or "", "nobody" if reset else "people"
        )
    what = name or " in ".join(filter(None, (tenant, queue)))
    texts = {"to": "{} at once", "rate": "{}", "burst": "{} together"}
    shown = ", ".join(text.format(rule[key]) for key, text in texts.items() if rule[key])
    say(f"{what}: {f'at most {shown}' if shown else 'as the settings and the code say'}")


def check_limit(app: Any, system: System, name: str) -> None:
    """Raise StrategiesError, with a hint, unless tasks have a limit of this name."""
    app.loader.import_default_modules()  # They may have tasks.
    said = load_settings(app.conf).limits.tasks
    known = set(system.limits).union(*(get_limit_names(task, said) for task in app.tasks.values()))
    if not known & {name, re.sub(r"\[.+\]$", "[KEY]", name)}:
        raise StrategiesError(f"no task has a limit {name}; {suggest_name(name, known)}")


@click.command(epilog=example("purge reports acme"))
@QUEUE
@ANY_TENANT
@FORCE
@click.pass_obj
def purge(obj: Any, queue: str, tenant: str, force: bool) -> None:
    """Delete the waiting jobs of QUEUE, or of one TENANT in it. Running jobs continue. Dead letters stay."""
    with at(obj.app, queue, tenant) as (store, _, found):
        if not force:
            jobs = words.count(found.waiting + found.over_limit + found.delayed)
            what = f"the jobs of {tenant}" if tenant else jobs
            click.confirm(f"Delete {what} in {queue}? There is no way back.", abort=True)
        say(f"{words.count(steering.purge(store, found, tenant))} deleted")


@click.command(epilog=example("rollback reports"))
@QUEUE
@click.pass_obj
def rollback(obj: Any, queue: str) -> None:
    """Let stock workers see all jobs of QUEUE. First stop the workers with -P strategies that read it."""
    with at(obj.app, queue) as (store, system, found):
        moved = steering.roll_back(store, system, found)
    say(f"{words.count(moved)} moved. Stock workers see all jobs of {queue} now")


@click.command(name="dead-letters", epilog=example("dead-letters reports --retry"))
@click.argument("queue", required=False)
@click.argument("ids", metavar="[TASK_ID]...", nargs=-1)
@click.option("--retry", "action", flag_value="retry", help="Put them back into their queues.")
@click.option("--discard", "action", flag_value="discard", help="Delete them.")
@FORCE
@ROWS
@AS_JSON
@click.pass_obj
def dead_letters(
    obj: Any,
    queue: str | None,
    ids: tuple[str, ...],
    action: str | None,
    force: bool,
    most: int,
    as_json: bool,
) -> None:
    """Show, retry or discard jobs that no worker could run.

    All of them, those of QUEUE, or only those with a TASK_ID.
    """
    with reach(obj.app) as store:
        system = look(obj.app, store)
        queues = [system.queue(queue).name] if queue else list(system.queues)
        letters = [letter for name in queues for letter in dead.choose(store, name, ids)]
        if action == "retry":
            say(f"{words.count(dead.retry(store, letters))} queued again")
        elif action == "discard":
            if not force:
                click.confirm(
                    f"Delete {words.count(len(letters))}? There is no way back.", abort=True
                )
            say(f"{words.count(dead.discard(store, letters))} deleted")
        elif as_json:
            print_json(letters)
        elif not letters:
            click.echo("No dead letters.")
        else:
            rows = [(one.queue, one.task, one.task_id or one.entry, one.reason) for one in letters]
            print_table(("queue", "task", "id", "reason"), rows, most)
