"""The commands that try a setup, measure it, or need none."""

from __future__ import annotations

import signal
from typing import Any

import click
from celery.utils.nodenames import default_nodename, host_format

from celery_strategies.admin.connect import reach
from celery_strategies.cli.output import AS_JSON, HOST, example, print_json, print_table, say
from celery_strategies.errors import ImproperlyConfigured, StrategiesError
from celery_strategies.settings import load_settings


@click.command()
@AS_JSON
@click.pass_obj
def doctor(obj: Any, as_json: bool) -> None:
    """Find what is wrong with settings, Redis and queues. Exits with 1 if jobs may be lost, or do not run."""
    from celery_strategies.admin.doctor import examine

    findings = list(examine(obj.app))
    if as_json:
        print_json(findings)
    else:
        for finding in findings:
            say(f"{'ERROR' if finding.is_error else 'note '} {finding.check}: {finding.text}")
            say(f"      -> {finding.remedy}")
        if not findings:
            click.echo("Nothing is wrong.")
    if any(finding.is_error for finding in findings):
        raise SystemExit(1)


@click.command(epilog=example("alive reports@%h"))
@click.argument("worker", default="celery@%h")
@click.pass_obj
def alive(obj: Any, worker: str) -> None:
    """Say whether a worker is alive, however busy it is. For probes and health checks.

    WORKER is its name, if it was started with -n. The exit code is 3 if it is dead or frozen. It is 1 if Redis
    cannot tell, or if no slot of the worker has started yet.
    """
    from celery_strategies.admin.system import living

    name = host_format(default_nodename(worker))
    with reach(obj.app) as store:
        workers = living(store, name)
    if not workers:
        say(f"{name} is dead or frozen, or does not run with -P strategies")
        raise SystemExit(3)
    if not any(one.works for one in workers):
        raise StrategiesError(f"no slot of {name} has started yet. If this lasts, look at its log")
    say(f"{name} is alive")


@click.command()
@click.pass_obj
def repair(obj: Any) -> None:
    """Find jobs again after somebody has deleted keys in Redis."""
    from celery_strategies.admin.repair import repair as mend

    with reach(obj.app) as store:
        found = mend(store)
    for damage in found:
        say(f"mended: {damage}")
    if not found:
        click.echo("Nothing was broken.")


@click.command()
@click.option("--port", metavar="N", default=9809, show_default=True, help="The port to serve on.")
@HOST
@click.option(
    "--tenants",
    metavar="N",
    default=20,
    show_default=True,
    help="How many tenants of each queue have metrics of their own.",
)
@click.pass_obj
def exporter(obj: Any, port: int, host: str, tenants: int) -> None:
    """Serve metrics for Prometheus. One for each Redis is enough."""
    try:
        from prometheus_client import CollectorRegistry, start_http_server

        from celery_strategies.admin.exporter import Exporter
    except ImportError:
        raise StrategiesError("the exporter needs `pip install prometheus-client`") from None

    registry = CollectorRegistry()
    registry.register(Exporter(obj.app, tenants))
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise StrategiesError(f"cannot listen on {host}:{port}: {error.strerror}") from None
    click.echo(f"http://{host}:{port}/metrics")
    signal.pause()


@click.command(epilog=example("simulate alerts=2 reports=1 --strategy max_len"))
@click.argument("backlog", nargs=-1, required=True, metavar="QUEUE=JOBS...")
@click.option("--strategy", metavar="NAME", help="Use this strategy, not that of the settings.")
@click.option(
    "--rank",
    "ranks",
    multiple=True,
    metavar="QUEUE=N",
    help="The rank of a queue. Lower goes first.",
)
@click.pass_obj
def simulate(
    obj: Any, backlog: tuple[str, ...], strategy: str | None, ranks: tuple[str, ...]
) -> None:
    """Show in which order a worker would run jobs, and why. Needs no Redis."""
    from celery_strategies.admin.simulate import simulate as run

    settings = load_settings(obj.app.conf, strategy, ranks)
    waiting = {}
    for part in backlog:
        queue, _, count = part.rpartition("=")
        if not queue or not count.isdecimal():
            raise ImproperlyConfigured(f"{part}: must be QUEUE=JOBS, as in alerts=2")
        waiting[queue] = int(count)
    order = sorted(waiting, key=lambda queue: settings.ranks.get(queue, float("inf")))
    picks = run(settings.strategy, {queue: waiting[queue] for queue in order})
    print_table(
        ("slot", *order, "takes from", "why"),
        [(pick.slot, *pick.waiting.values(), pick.queue, pick.why) for pick in picks],
    )
