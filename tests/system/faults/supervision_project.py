"""Tasks for ``test_supervision.py``."""

from __future__ import annotations

import os
import time
from pathlib import Path

from celery import signals

from tests.support.project import app, write
from tests.support.waiting import wait_until


@app.task(name="end_at_first_revoke")
def end_at_first_revoke():
    write("start")
    wait_until(Path("revoked").exists)


@signals.task_revoked.connect
def announce_slowly(**_):
    Path("revoked").touch()
    time.sleep(2)


for number in range(int(os.environ.get("EXTRA_TASKS", "0"))):
    app.task(name=f"extra{number}")(write)
