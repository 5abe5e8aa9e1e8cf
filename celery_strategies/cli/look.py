"""The commands that only look: what waits, what runs, and why a job does not."""

from __future__ import annotations

import time
from typing import Any

import click

from celery_strategies.admin import words
from celery_strategies.admin.connect import reach
from celery_strategies.admin.system import STATES, Queue, System, look
from celery_strategies.cli.output import AS_JSON, ROWS, example, print_json, print_table, say
from celery_strategies.errors import StrategiesError


@click.command()
@click.option("--watch", is_flag=True, help="Show it again each second, until Ctrl-C.")
@AS_JSON
@click.pass_obj
def status(obj: Any, watch: bool, as_json: bool) -> None:
    """Show what waits and runs in each queue, and who reads it."""
    with reach(obj.app) as store:
        while True:
            system = look(obj.app, store)
            if as_json:
                print_json(_figures(system))
            else:
                if watch:
                    click.clear()
                _print_status(system)
            if not watch:
                break
            time.sleep(1)


def _figures(system: System) -> dict[str, Any]:
    queues = {
        queue.name: {
            **{state: getattr(queue, state) for state in STATES},
            "ready": system.ready(queue),
            "readers": [worker.name for worker in queue.readers],
            "standing_by": [worker.name for worker in queue.standing_by],
            "locked_by": queue.locked_by or None,
            "paused_until": queue.limit.paused_until or None,
        }
        for queue in system.queues.values()
    }
    return {"queues": queues, "workers": system.workers}


def _print_status(system: System) -> None:
    rows = [
        (
            queue.name,
            *(getattr(queue, state) for state in STATES),
            len(queue.readers),
            "; ".join(_notes(queue)),
        )
        for queue in system.queues.values()
    ]
    titles = (state.replace("_", " ") for state in STATES)
    print_table(("queue", *titles, "readers", ""), rows)
    click.echo()
    if not system.workers:
        click.echo("No worker runs with -P strategies.")
        return
    workers = []
    for worker in system.workers:
        beat = f"{words.span((system.now - worker.last_beat) / 1000)} ago"
        slots = f"{len(worker.jobs)} of {worker.slots} busy"
        kind = (worker.pool, worker.strategy, ",".join(worker.queues))
        workers.append((worker.name, beat if worker.is_alive else f"{beat}: dead", slots, *kind))
    print_table(("worker", "last beat", "slots", "pool", "strategy", "queues"), workers)


def _notes(queue: Queue) -> list[str]:
    """Return what keeps a queue from moving."""
    notes = []
    if queue.limit.paused_until:
        notes.append(words.pause(queue.limit.paused_until))
    if queue.locked_by:
        notes.append(f"only {queue.locked_by} fetches")
    if queue.standing_by:
        notes.append(f"{', '.join(worker.name for worker in queue.standing_by)} stands by")
    return notes


@click.command(epilog=example("tenants reports"))
@click.argument("queue", required=False)
@ROWS
@AS_JSON
@click.pass_obj
def tenants(obj: Any, queue: str | None, most: int, as_json: bool) -> None:
    """Show whose jobs wait and run, in all queues or in QUEUE."""
    with reach(obj.app) as store:
        system = look(obj.app, store)
    queues = [system.queue(queue)] if queue else system.queues.values()
    shared = [one for one in queues if one.has_tenants]
    if as_json:
        print_json({one.name: list(one.tenants.values()) for one in shared})
        return
    if not shared:
        click.echo("No tenants: start a worker that has the setting strategies_fair_share.")
    for one in shared:
        new = f", and {words.count(sum(one.new))} not yet sorted by tenant" if any(one.new) else ""
        say(f"{one.name}: {words.count(len(one.tenants), 'tenant')}{new}")
        rows = [
            (
                tenant.name or "(none)",
                tenant.waiting,
                tenant.over_limit,
                tenant.running,
                f"{tenant.weight:g}",
                "" if tenant.limit.most is None else tenant.limit.most,
                words.pause(tenant.limit.paused_until) if tenant.limit.paused_until else "",
            )
            for tenant in one.tenants.values()
        ]
        titles = ("tenant", "waiting", "over limit", "running", "weight", "limit", "")
        print_table(titles, rows, most)


@click.command()
@ROWS
@AS_JSON
@click.pass_obj
def limits(obj: Any, most: int, as_json: bool) -> None:
    """Show the limits in use, and how many jobs wait for them."""
    with reach(obj.app) as store:
        system = look(obj.app, store)
    found = system.rules()
    rows = [
        (
            limit.name,
            "" if limit.most is None else limit.most,
            words.rate(limit.every),
            len(limit.jobs),
            limit.waiting,
        )
        for limit in found
    ]
    if as_json:
        print_json(found)
    elif not found:
        click.echo("No limits are in use.")
    else:
        print_table(("limit", "at once", "rate", "running", "waiting"), rows, most)


@click.command(epilog=example("explain TASK_ID --json"))
@click.argument("task_id")
@AS_JSON
@click.pass_obj
def explain(obj: Any, task_id: str, as_json: bool) -> None:
    """Say where the job TASK_ID is, and why it does not run."""
    from celery_strategies.admin.explain import explain as reasons_of
    from celery_strategies.admin.find import find

    with reach(obj.app) as store:
        system = look(obj.app, store)
        found = find(store, system, task_id)
        if found is None:
            why = "it has ended, it was never queued, or it went to another Redis"
            raise StrategiesError(f"no job {task_id} waits or runs: {why}")
        reasons = reasons_of(store, system, found)
    if as_json:
        job = {name: getattr(found, name) for name in ("task", "queue", "where", "text")}
        print_json({**job, "reasons": reasons})
    else:
        say(f"{found.task} in {found.queue} {found.text}")
        for reason in reasons:
            say(f"  {reason.decision}: {reason.text}")
