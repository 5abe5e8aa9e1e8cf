"""The file in which all processes of a tour note what happens."""

from __future__ import annotations

import json
import os
from pathlib import Path

#: The environment variable with the file's path.
NOTES = "TOUR_NOTES"


def note(kind: str, subject: object, detail: object = None) -> None:
    """Append a line. That takes one write, so the lines of several processes do not mix."""
    with Path(os.environ[NOTES]).open("a") as file:
        file.write(json.dumps([kind, str(subject), detail]) + "\n")


def read_notes(kind: str, path: Path | None = None) -> list[tuple[str, object]]:
    """Return the subject and the detail of each note of a kind."""
    *lines, _unfinished = Path(path or os.environ[NOTES]).read_text().split("\n")
    return [(subject, detail) for found, subject, detail in map(json.loads, lines) if found == kind]
