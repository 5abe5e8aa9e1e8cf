"""The reference covers every setting, command, metric, log message and public name."""

from __future__ import annotations

import ast
import html
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import click
import pytest
from celery.bin.worker import worker

import celery_strategies
from celery_strategies.admin.exporter import HISTOGRAMS, METRICS
from celery_strategies.cli import COMMANDS, strategies
from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.patches import OPTION_GROUP, add_worker_options
from celery_strategies.settings import Settings, load_settings
from celery_strategies.settings.validators import VALIDATORS
from tests.support.worker import ROOT

REFERENCE = ROOT / "docs" / "reference"
#: The logging calls that must be documented, and their levels.
LOG_LEVELS = {
    "logger.warning": "WARNING",
    "logger.error": "ERROR",
    "logger.exception": "ERROR",
    "logger.critical": "CRITICAL",
}


def read_table(page: str) -> list[list[str]]:
    """Return the cells of the only table on a reference page, without its header."""
    rows = re.findall(r"^\| (.*) \|$", (REFERENCE / page).read_text(), re.MULTILINE)
    return [[cell.strip() for cell in row.split("|")] for row in rows[1:]]


def split_sections(text: str, heading: str) -> dict[str, str]:
    """Split text into sections, keyed by the first group of the ``heading`` pattern."""
    _, *parts = re.split(heading, text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def render_template(node: ast.expr) -> str:
    """Return the text of a string expression, with ``...`` in place of each variable part."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(render_template, node.values))
    return re.sub(r"%[.\d]*\w", "...", node.value) if isinstance(node, ast.Constant) else "..."


def find_log_messages() -> Iterator[tuple[str, str]]:
    """Yield the level and text of each message that the package logs at WARNING or above."""
    for path in Path(celery_strategies.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and (level := LOG_LEVELS.get(ast.unparse(node.func))):
                text = " ".join(render_template(node.args[0]).split())
                if text.strip(". "):
                    yield level, text


def test_every_setting_is_documented_with_its_default_and_valid_values() -> None:
    sections = split_sections((REFERENCE / "settings.md").read_text(), r"## strategies_(\w+)")
    assert list(sections) == list(VALIDATORS)
    for name, text in sections.items():
        [default] = re.findall(r"Default: `(.+?)`", text)
        value = None if default == "None" else VALIDATORS[name](name, ast.literal_eval(default))
        assert value == getattr(Settings(), name), name
        with pytest.raises(ImproperlyConfigured) as caught:
            VALIDATORS[name](name, object())
        assert caught.value.message.partition(": ")[2] in text.replace("`", "")


def test_setting_examples_are_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "proj.tenancy", SimpleNamespace(get_tenant=print))
    examples = re.findall(r"`(strategies_\w+) = (.+?)`", (REFERENCE / "settings.md").read_text())
    assert len(examples) > 4
    for name, value in examples:
        load_settings({name: ast.literal_eval(value)})


def test_every_metric_is_documented() -> None:
    assert read_table("metrics.md") == [
        [f"`celery_strategies_{name}`", ", ".join(map("`{}`".format, labels)), description]
        for name, (description, labels, _) in {**METRICS, **HISTOGRAMS}.items()
    ]


def test_every_log_message_is_documented() -> None:
    assert {(level, text) for level, text in read_table("log.md")} == set(find_log_messages())


def test_every_worker_option_is_documented() -> None:
    add_worker_options()
    assert [option for option, _ in read_table("commands.md")] == [
        f"`{option.opts[0]} {option.metavar}`" if option.metavar else f"`{option.opts[0]}`"
        for option in worker.params
        if getattr(option, "help_group", None) == OPTION_GROUP
    ]


@pytest.mark.slow
def test_site_documents_every_command_and_public_name(site: Path) -> None:
    page = html.unescape((site / "reference/commands/index.html").read_text())
    sections = split_sections(page, r'<h3 id="([\w-]+)"')
    assert set(sections) == set(COMMANDS)
    for name, text in sections.items():
        command = strategies.get_command(click.Context(strategies), name)
        assert (command.epilog or "").partition("Example: ")[2] in page
        for option in command.params:
            assert isinstance(option, click.Argument) or option.opts[0] in text

    page = (site / "reference/python/index.html").read_text()
    for name in {*celery_strategies.__all__, "topics.EventBus.publish"} - {"__version__"}:
        assert f'id="celery_strategies.{name}"' in page
