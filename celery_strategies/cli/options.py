"""Click options and parameter types that several commands share."""

from __future__ import annotations

from typing import Protocol

import click
from celery import Celery

from celery_strategies.admin import Actor
from celery_strategies.admin.formatting import parse_duration
from celery_strategies.settings import validate_name


class CLIContext(Protocol):
    """The part of Celery's Click context object that the commands use."""

    app: Celery


class Duration(click.ParamType):
    """A duration such as ``10m``, converted to seconds."""

    name = "duration"

    def convert(
        self, value: str, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        try:
            return parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def get_actor() -> Actor:
    """Return whom the audit log names for a command's changes."""
    return Actor.for_current_user("command")


def get_app_option() -> str | None:
    """Return the value of Celery's option ``-A``, if the command was started with one."""
    value = click.get_current_context().find_root().params.get("app")
    return value if isinstance(value, str) else None


def format_example(arguments: str) -> str:
    """Return a help epilog that shows ``celery strategies`` with *arguments*."""
    # "\b" stops Click from wrapping the paragraph.
    return f"\b\nExample: celery -A proj strategies {arguments}"


# Validation rejects "", so that an unset shell variable cannot select the whole queue.
tenant_argument = click.argument("tenant", type=validate_name)
optional_tenant_argument = click.argument("tenant", type=validate_name, required=False)
json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON.")
max_rows_option = click.option(
    "-n",
    "max_rows",
    metavar="N",
    type=click.IntRange(min=0),
    default=20,
    show_default=True,
    help="Print at most N rows. 0 prints all.",
)
force_option = click.option("-f", "--force", is_flag=True, help="Do not prompt for confirmation.")
reset_option = click.option(
    "--reset", is_flag=True, help="Remove the override and restore the default."
)
host_option = click.option(
    "--host",
    metavar="ADDRESS",
    default="127.0.0.1",
    show_default=True,
    help="Address to listen on. 0.0.0.0 accepts remote connections.",
)
