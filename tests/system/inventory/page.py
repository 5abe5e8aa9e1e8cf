"""Render the inventory as a page of the documentation."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests.support.worker import ROOT
from tests.system.compatibility.generated.differences import ACCEPTED
from tests.system.inventory.entries import BEHAVIOUR, INVENTORY, Verdict

PAGE = ROOT / "docs" / "reference" / "compatibility.md"


def render_page() -> str:
    """Return the page: the introduction, and a table for each section."""
    accepted = "\n".join(f"| {entry.description} | {entry.reason} |" for entry in ACCEPTED)
    parts = [Path(__file__).with_name("introduction.md").read_text().format(accepted=accepted)]
    for title, entries in INVENTORY.items():
        rows = {
            ", ".join(f"`{name}`" for name in names.split()): verdict
            for names, verdict in entries.items()
        }
        parts.append(render_table(title, rows))
    return "\n".join([*parts, render_table("Behaviour without a setting", BEHAVIOUR)])


def render_table(title: str, rows: Mapping[str, Verdict]) -> str:
    """Return a section: a table of what needs a reader's attention, and then the names of the rest."""
    lines = [f"## {title}", "", "| Entry | With `-P strategies` |", "|---|---|"]
    for kind, prefix in {"refused": "Refused: ", "different": "", "same": "The same. "}.items():
        lines += [
            f"| {entry} | {prefix}{verdict.note} |"
            for entry, verdict in rows.items()
            if verdict.kind == kind and verdict.note
        ]
    same = [entry for entry, verdict in rows.items() if verdict.kind == "same" and not verdict.note]
    untouched = [entry for entry, verdict in rows.items() if verdict.kind == "untouched"]
    for label, entries in {"The same": same, "Untouched": untouched}.items():
        if entries:
            lines += ["", f"**{label}:** {'; '.join(entries)}."]
    return "\n".join([*lines, ""])
