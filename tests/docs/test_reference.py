"""The reference says what the code says."""

from __future__ import annotations

import re
import runpy
import sys
from ast import literal_eval
from types import SimpleNamespace

import pytest

from celery_strategies.settings import load_settings
from tests.support.worker import ROOT

FOLDER = ROOT / "docs" / "reference"
PAGES = runpy.run_path(str(FOLDER / "generate.py"))["PAGES"]


@pytest.mark.parametrize("name", PAGES)
def test_a_page_is_what_the_code_says(name: str) -> None:
    problem = "the code has changed: run `python docs/reference/generate.py`"
    assert (FOLDER / name).read_text() == PAGES[name](), problem


def test_the_examples_of_settings_are_right(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "proj.tenancy", SimpleNamespace(tenant_of=print))
    text = (FOLDER / "settings.md").read_text()
    examples = re.findall(r"`(strategies_\w+) = (.+?)`", text)
    assert len(examples) > 4
    for name, value in examples:
        load_settings({name: literal_eval(value)})
