"""The reference covers every setting, command, metric and public name."""

from __future__ import annotations

import ast
import re
import sys
from types import SimpleNamespace

import pytest

import celery_strategies
from celery_strategies.errors import ImproperlyConfigured
from celery_strategies.settings import Settings, load_settings
from celery_strategies.settings.validators import VALIDATORS
from tests.docs.reference import REFERENCE, RENDERERS, render_page


def split_sections(text: str, heading: str) -> dict[str, str]:
    """Split text into sections, keyed by the first group of the ``heading`` pattern."""
    _, *parts = re.split(heading, text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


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


@pytest.mark.parametrize("page", RENDERERS)
def test_the_generated_page_is_up_to_date(page: str) -> None:
    assert (REFERENCE / page).read_text() == render_page(page), (
        "run `python -m tests.docs.reference`"
    )


def test_every_public_name_is_documented() -> None:
    headings = re.findall(r"(?m)^### (.+)", (REFERENCE / "python.md").read_text())
    assert set(celery_strategies.__all__) - set(headings) == {"__version__", "NO_TENANT"}
