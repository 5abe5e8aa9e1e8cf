"""The ``celery strategies`` command group: argument parsing and output around :mod:`celery_strategies.admin`.

Start with ``SECTIONS`` below, which names the module of each subcommand. Subcommands (and Rich) are imported on demand.
Celery finds the group through ``celery_strategies_plugins.command``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from importlib import import_module

import click
from celery.bin.base import handle_preload_options

from celery_strategies.admin.bare_app import load_django_apps, named_apps
from celery_strategies.admin.cli.options import Group, get_app_option
from celery_strategies.admin.cli.output import wrap_error
from celery_strategies.admin.cli.tables import sanitize
from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.upstream.app import unwrap_app

#: The headings of ``--help``. Under each, the subcommands with the module of this package that defines them.
SECTIONS = {
    "Look": {
        "status": "inspect",
        "tasks": "inspect",
        "tenants": "tenants",
        "limits": "inspect",
        "audit-log": "inspect",
        "explain": "jobs",
        "doctor": "diagnostics",
    },
    "Change": {
        "jobs": "jobs",
        "pause": "control",
        "resume": "control",
        "set-weight": "control",
        "set-limit": "control",
        "retention": "control",
        "repair": "diagnostics",
    },
    "Migrate": {
        "record": "diagnostics",
        "simulate": "diagnostics",
        "rollback": "control",
        "remove-data": "control",
    },
    "Serve": {"web": "servers", "exporter": "servers"},
}
COMMANDS = {name: module for section in SECTIONS.values() for name, module in section.items()}
#: These need only Redis. They load no Django app, whose ``ready()`` may hang while the database is down.
REDIS_ONLY_COMMANDS = {
    *("status", "tasks", "tenants", "limits", "audit-log", "exporter"),
    *("pause", "resume", "set-weight", "set-limit", "retention", "repair", "remove-data"),
}


class LazyGroup(Group):
    """A command group that imports subcommands on demand and prints our errors without a traceback."""

    def get_sections(self) -> Mapping[str, Iterable[str]]:
        return SECTIONS

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in COMMANDS:
            ctx.fail(f"unknown command {sanitize(name)}; {suggest_name(name, COMMANDS)}")
        module = import_module(f"{__name__}.{COMMANDS[name]}")
        command: click.Command = getattr(module, name.replace("-", "_"))
        return command

    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except StrategiesError as error:
            raise click.ClickException(wrap_error(str(error))) from None


@click.group(cls=LazyGroup)
@click.pass_context
@handle_preload_options
def strategies(ctx: click.Context, **_preload_options: object) -> None:
    """Inspect and control the queues of workers that run with -P strategies."""
    context = ctx.obj
    context.app = unwrap_app(context.app)
    if ctx.invoked_subcommand not in REDIS_ONLY_COMMANDS and "--help" not in sys.argv:
        load_django_apps(context.app)
    if get_app_option():
        named_apps.add(context.app)
