"""Write the pages of this folder from the code: ``python docs/reference/generate.py``.

A test fails when a page is not what this writes. So change the code, not the page.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
from celery import Celery
from celery.bin.worker import worker

import celery_strategies
from celery_strategies.admin import exporter
from celery_strategies.admin.system import System
from celery_strategies.cli import COMMANDS, strategies
from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.events import EventBus
from celery_strategies.settings import Settings
from celery_strategies.settings.validators import VALIDATORS

HERE = Path(__file__).parent
CODE = Path(celery_strategies.__file__).parent

SETTINGS = """\
# Settings

Put them where your app has its other settings, such as `celeryconfig.py`, or write `app.conf.strategies_ranks = ...`.
Django projects with `namespace="CELERY"` write `CELERY_STRATEGIES_RANKS`.

Workers need them, and so do programs that queue jobs. An invalid one stops a worker when it starts.
`celery -A proj strategies doctor` checks them before you deploy.
"""

CELERYS_SETTINGS = """
## Celery's settings

Most mean what they always mean. These are different with `-P strategies`:

| setting | |
|---|---|
| `worker_prefetch_multiplier`, `worker_disable_prefetch`, `-O fair` | have no effect: no worker fetches ahead |
| `rate_limit` of a task | is a rate for each worker, as usual, but jobs over it wait in Redis |
| `task_queue_max_priority`, `Queue(max_priority=N)` | give priorities 0 to N (9 at most) if you use a setting above |
| `task_default_priority` | overrides `strategies_default_priority` |
| `worker_cancel_long_running_tasks_on_connection_loss` | has no effect: jobs go on, and are acknowledged later |
| `broker_transport_options`: `visibility_timeout` | is only for jobs of stock workers |
| ... `global_keyprefix` | goes in front of our keys, too |
| ... `priority_steps` | says which priorities stock producers and stock workers use |
| ... `queue_order_strategy` | has no effect: `strategies_strategy` decides |
| ... `sep`, `unacked_key`, `unacked_index_key` | are refused |
"""

#: What the rule of a setting is about, if it has more than one form.
SUBJECTS = {"priority_levels": "Each number", "fair_share": "Unless it is `True`, it"}

COMMANDS_OF = """\
# Commands

Names come in one order: first the queue, then the tenant, then a value. What a command changes applies to all workers
at once. `--json` prints what programs can read.
"""

METRICS = """\
# Metrics

`celery -A proj strategies exporter` serves them for Prometheus.

| metric | type | labels | |
|---|---|---|---|
"""

LOG = """\
# Log

What workers, and programs that queue jobs, log beside Celery's own lines, from the level WARNING on. `...` stands for
a name or a number.

| level | line |
|---|---|
"""

PYTHON = """\
# Python

All names are in `celery_strategies`, except `celery_strategies.events.EventBus`.
[The dashboard](../how-to/dashboard.md#how-do-i-put-it-into-my-own-site) has its own, in `celery_strategies.web`.
"""


def settings() -> str:
    """Return the page of settings: what each does, its default, and the rule that the error for a wrong value names."""
    texts, defaults = texts_below(CODE / "settings.py"), Settings()
    page = SETTINGS
    for name, check in VALIDATORS.items():
        default = repr(getattr(defaults, name)).replace("'", '"')
        try:
            check("", ...)
        except ImproperlyConfigured as error:
            rule = error.message.partition(": ")[2]
        page += f"\n## strategies_{name}\n\n{texts[name]}\n\nDefault: `{default}`. {SUBJECTS.get(name, 'It')} {rule}.\n"
    return page + CELERYS_SETTINGS


def commands() -> str:
    """Return the page of commands: those of ``celery strategies``, and our options of ``celery worker``."""
    page = COMMANDS_OF
    for name in COMMANDS:
        command = strategies.get_command(click.Context(strategies), name)
        assert command is not None
        usage = " ".join(command.collect_usage_pieces(click.Context(command)))
        example = (command.epilog or "").partition("Example: ")[2]
        lines = "\n".join(filter(None, (f"celery -A proj strategies {name} {usage}", example)))
        page += f"\n## {name}\n\n{inspect.cleandoc(command.help or '')}\n\n```\n{lines}\n```\n"
        page += table_of_options(command.params)
    own = [one for one in worker.params if "-P strategies" in str(getattr(one, "help_group", ""))]
    page += "\n## celery worker\n\nThese options apply to one worker.\n"
    return page + table_of_options(own)


def table_of_options(params: list[click.Parameter]) -> str:
    """Return the options among *params*, with what they do."""
    rows = ""
    for option in params:
        if isinstance(option, click.Option):
            names = ", ".join(option.opts) + (f" {option.metavar}" if option.metavar else "")
            default = f" Default: `{option.default}`." if option.show_default else ""
            rows += f"| `{names}` | {option.help}{default} |\n"
    return rows and f"\n| option | |\n|---|---|\n{rows}"


def metrics() -> str:
    """Return the page of metrics, from a look at a system in which there is nothing."""
    with (
        patch.object(exporter, "reach", nullcontext),
        patch.object(exporter, "look", lambda *_: System(0, [], {}, {})),
    ):
        families: list[Any] = exporter.Exporter(Celery(set_as_current=False), 0).collect()
    page = METRICS
    for family in families:
        labels = ", ".join(f"`{label}`" for label in family._labelnames)
        page += f"| `{family.name}` | {family.type} | {labels} | {family.documentation} |\n"
    return page


def log() -> str:
    """Return the page of log lines."""
    files = [path for path in sorted(CODE.rglob("*.py")) if path.parent.name != "cli"]
    lines = dict(line for file in files for line in lines_of(ast.parse(file.read_text())))
    return LOG + "".join(f"| {level} | {text} |\n" for text, level in sorted(lines.items()))


def lines_of(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield text and level of what a module logs. The pulse says what its worker logs as a warning."""
    levels = {"warning": "WARNING", "error": "ERROR", "exception": "ERROR", "critical": "CRITICAL"}
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        called = ast.unparse(call.func)
        level = "WARNING" if called == "say" else levels.get(called.removeprefix("logger."))
        text = " ".join(text_of(call.args[0]).split()) if level and call.args else ""
        if level and text.strip(". "):
            yield text, level


def text_of(node: ast.expr) -> str:
    """Return the text of a string in code, with dots for what it gets only when it is used."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(text_of, node.values))
    if isinstance(node, ast.Constant):
        return re.sub(r"%\w", "...", node.value)
    return "..."


def python() -> str:
    """Return the page of names for Python programs."""
    constants = texts_below(CODE / "publishing" / "tenant.py")
    names = {name: getattr(celery_strategies, name) for name in celery_strategies.__all__}
    page = PYTHON
    for name, value in {**names, "EventBus": EventBus}.items():
        if name in constants:
            page += f"\n## {name}\n\n{constants[name]}\n"
        elif not name.startswith("_"):
            is_error = isinstance(value, type) and issubclass(value, Exception)
            page += f"\n## {name}\n\n{'' if is_error else signature(name, value)}{prose(value)}"
            for method, function in own_methods(value):
                page += f"\n### {name}.{method}\n\n{signature(method, function)}{prose(function)}"
    return page


def own_methods(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the public methods of a class that it does not have from another one."""
    for name, method in vars(value).items() if isinstance(value, type) else ():
        inherited = any(hasattr(base, name) for base in value.__bases__)
        if inspect.isfunction(method) and not inherited and not name.startswith("_"):
            yield name, method


def signature(name: str, value: Any) -> str:
    """Return how something is called."""
    found = inspect.signature(value)
    plain = [
        parameter.replace(annotation=parameter.empty)
        for parameter in found.parameters.values()
        if parameter.name != "self"
    ]
    call = found.replace(parameters=plain, return_annotation=found.empty)
    return f"```\n{name}{call}\n```\n\n"


def prose(value: Any) -> str:
    """Return a docstring as Markdown."""
    text = re.sub(r":\w+:`~?(?:\w+\.)*(\w+)`", r"`\1`", inspect.getdoc(value) or "")
    text = text.replace("``", "`")
    # The arguments, and the errors that it raises, become a list.
    text = re.sub(r"\n {8}", " ", text)
    text = re.sub(r"^    (\w+): ", r"- `\1`: ", text, flags=re.MULTILINE)
    return re.sub(r"^(Args|Raises):\n", r"\1:\n\n", text, flags=re.MULTILINE) + "\n"


def texts_below(file: Path) -> dict[str, str]:
    """Return the strings that stand below assignments in a file, and in its classes, by the assigned names."""
    tree = ast.parse(file.read_text())
    found = {}
    for body in (tree.body, *(node.body for node in tree.body if isinstance(node, ast.ClassDef))):
        for one, following in pairwise(body):
            if isinstance(one, ast.AnnAssign) and isinstance(following, ast.Expr):
                found[ast.unparse(one.target)] = " ".join(ast.literal_eval(following.value).split())
    return found


PAGES = {
    "settings.md": settings,
    "commands.md": commands,
    "metrics.md": metrics,
    "log.md": log,
    "python.md": python,
}

if __name__ == "__main__":
    for name, page in PAGES.items():
        (HERE / name).write_text(page())
