"""``celery strategies``: thin commands around ``operate``.

Celery loads this for each of its commands, also in projects that do not use the package. So it
changes nothing but the choices of ``celery worker``, and imports a command when it is called.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

import click

from celery_strategies.errors import StrategiesError, suggest_name
from celery_strategies.install import add_worker_options

#: Each command, and the module here that has it.
COMMANDS = {
    **dict.fromkeys(("status", "tenants", "limits", "explain"), "look"),
    **dict.fromkeys(("pause", "resume", "weight", "limit", "purge"), "steer"),
    **dict.fromkeys(("dead-letters", "rollback"), "steer"),
    **dict.fromkeys(("doctor", "alive", "repair", "exporter", "simulate"), "check"),
    "web": "web",
}


class Commands(click.Group):
    """The commands by name. What goes wrong is one line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        if name not in COMMANDS:
            ctx.fail(f"there is no command {name}; {suggest_name(name, COMMANDS)}")
        module = import_module(f"{__name__}.{COMMANDS[name]}")
        command: click.Command = getattr(module, name.replace("-", "_"))
        return command

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except StrategiesError as error:
            raise click.ClickException(str(error)) from None


@click.group(cls=Commands)
def strategies() -> None:
    """Look at queues that workers read with -P strategies, and steer them."""


add_worker_options()
