"""An app whose decoder reads rows, which its jobs delete. A row is a file in the working directory."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from kombu.serialization import register
from kombu.utils.json import dumps, loads, register_type

from tests.support.project import app, write


def read_row(name):
    path = Path(name)
    path.read_text()
    return path


register_type(Path, "row", str, read_row)
register(
    "reversed", lambda body: dumps(body)[::-1], lambda text: loads(text[::-1]), "text/reversed"
)


@app.task(name="erase")
def erase(row, then):
    """Delete a row. Then be killed, or wait to be."""
    row.unlink()
    write("erased")
    if then == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(600)


@app.task(name="alert")
def alert(row):
    write(f"alert for {row.name}")
