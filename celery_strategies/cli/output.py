"""Print lines, tables, progress and JSON.

Rich is imported inside the functions that need it, so that commands that print no table do not pay for loading it.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import fields, is_dataclass

import click

from celery_strategies import admin
from celery_strategies.admin.formatting import format_command
from celery_strategies.admin.internal import Finding
from celery_strategies.cli.options import get_app_option

Cell = str | int | None

#: Console width at which Rich never wraps or truncates, so that each row stays one line for grep.
UNLIMITED_WIDTH = 1_000_000


def print_line(text: str, *, err: bool = False) -> None:
    """Print one line, with control characters replaced."""
    click.echo(_sanitize(text), err=err)


def print_json(data: object) -> None:
    """Print *data* as JSON. The public dataclasses of ``admin`` become objects. Others need a serializer."""
    click.echo(json.dumps(_to_json_value(data), indent=2))


def print_table(
    headers: Sequence[str],
    rows: Sequence[Sequence[Cell]],
    max_rows: int | None = None,
    more_hint: str | None = None,
) -> None:
    """Print a borderless table.

    Args:
        headers: The column titles.
        rows: The cells. Integers are right-aligned, and None is left blank.
        max_rows: Print only this many rows, followed by the number omitted. None or 0 prints all.
        more_hint: How to see the omitted rows, if not with the option ``-n``.
    """
    from rich.console import Console
    from rich.table import Table

    visible = rows[: max_rows or None]
    table = Table(*map(_sanitize, headers), box=None, pad_edge=False)
    for index, column in enumerate(table.columns):
        if any(isinstance(row[index], int) for row in visible):
            column.justify = "right"
    for row in visible:
        table.add_row(*map(_format_cell, row))
    # Names such as "sync[acme]" or "a:smile:b" are data, not Rich markup. Rich ignores a width
    # without a height on dumb terminals.
    console = Console(
        width=UNLIMITED_WIDTH,
        height=1,
        force_terminal=sys.stdout.isatty(),
        markup=False,
        emoji=False,
    )
    with console.capture() as capture:
        console.print(table)
    for line in capture.get().splitlines():
        click.echo(line.rstrip())
    if len(rows) > len(visible):
        hint = more_hint or f"-n {len(rows)} prints all"
        click.echo(f"and {len(rows) - len(visible):,} more: {hint}")


def show_progress(description: str) -> AbstractContextManager[object]:
    """Return a context manager that shows a spinner on stderr, if stderr is a terminal."""
    if not sys.stderr.isatty():
        return nullcontext()
    from rich.console import Console

    return Console(stderr=True).status(description)


@contextmanager
def show_progress_bar(total: int | None) -> Iterator[Callable[[int], object]]:
    """Show a bar on stderr, if that is a terminal, and yield a function that receives the number of jobs done."""
    if not sys.stderr.isatty():  # In Rich 13, even a disabled bar prints an empty line.
        yield lambda done: None
        return
    from rich.console import Console
    from rich.progress import MofNCompleteColumn, Progress

    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        task = progress.add_task("Changing jobs", total=total)
        yield lambda done: progress.update(task, completed=done)


def _to_json_value(value: object) -> object:
    """Recursively convert public dataclasses to dicts. ``json`` refuses any other."""
    if is_dataclass(value) and type(value).__name__ in admin.__all__:
        value = {field.name: getattr(value, field.name) for field in fields(value) if field.repr}
    if value == math.inf:
        return "+Inf"  # JSON has no such number.
    if isinstance(value, dict):
        return {key: _to_json_value(item) for key, item in value.items()}
    return [_to_json_value(item) for item in value] if isinstance(value, (list, tuple)) else value


def _format_cell(value: Cell) -> str:
    return f"{value:,}" if isinstance(value, int) else _sanitize(value or "")


def _sanitize(text: str) -> str:
    """Replace control characters: queue and tenant names are untrusted and could contain escape sequences."""
    return "".join(char if char.isprintable() else "?" for char in text)


def print_findings(findings: list[Finding]) -> None:
    """Print the results of system checks, each with its remedy."""
    for finding in findings:
        print_line(f"{'ERROR' if finding.is_error else 'WARN '} {finding.check}: {finding.message}")
        print_line(f"      -> {format_command(finding.hint, get_app_option())}")
        for line in finding.config:
            print_line(f"         {line}")
