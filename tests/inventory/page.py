"""Render the inventory as a page of the documentation."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests.inventory.entries import BEHAVIOUR, INVENTORY, Verdict
from tests.support.worker import ROOT

PAGE = ROOT / "docs" / "compatibility.md"
ORDER = ("refused", "different", "same", "untouched")


def render_page() -> str:
    """Return the page: the introduction, and a table for each section."""
    parts = [Path(__file__).with_name("introduction.md").read_text()]
    for title, entries in INVENTORY.items():
        rows = {
            ", ".join(f"`{name}`" for name in names.split()): verdict
            for names, verdict in entries.items()
        }
        parts.append(render_table(title, rows))
    return "\n".join([*parts, render_table("Behaviour without a setting", BEHAVIOUR)])


def render_table(title: str, rows: Mapping[str, Verdict]) -> str:
    """Return a section, with the rows that need a reader's attention first."""
    lines = [f"## {title}", "", "| Entry | Verdict | Details |", "|---|---|---|"]
    for entry, verdict in sorted(rows.items(), key=lambda row: ORDER.index(row[1].kind)):
        tests = ", ".join(
            f"`{test.partition('::')[0]}`" if "::" in test else f"*{test}*"
            for test in verdict.tests
        )
        details = " ".join(filter(None, (verdict.note, tests and f"Compared by {tests}.")))
        lines.append(f"| {entry} | {verdict.kind} | {details} |")
    return "\n".join([*lines, ""])
