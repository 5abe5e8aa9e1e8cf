"""A program that a task starts gets none of the files that the processes of a worker share."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tests.support.worker import MACOS
from tests.system.faults.conftest import get_sidecar_pids

PROJECT = """
import os
from tests.support.project import app, write

@app.task(name="list files")
def list_files():
    os.system("readlink /proc/self/fd/* > files")
    write("listed")
"""
WORKERS = {
    "fork": {},
    "spawn": {"worker_pool_start_method": "spawn"},
    "macos": {"env": MACOS},
    **{pool: {"pool": pool} for pool in ("threads", "solo", "asyncio", "gevent", "eventlet")},
}


def get_open_files(pid):
    """Return the names of a process's files, without its standard streams."""
    names = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            if int(link.name) > 2:
                names.add(str(link.readlink()))
    return names


@pytest.mark.parametrize("options", WORKERS.values(), ids=WORKERS)
def test_a_program_inherits_no_shared_file(app, start_worker, log, tmp_path, options):
    (tmp_path / "with_program.py").write_text(PROJECT)
    worker = start_worker("jobs", "--health-socket=health", project="with_program", **options)
    [first] = get_sidecar_pids(worker)
    os.kill(first, signal.SIGKILL)
    [second] = wait_until(lambda: set(get_sidecar_pids(worker)) - {first}, "a new sidecar runs")
    app.send_task("list files", ignore_result=True)
    log.wait(1, 60)
    inherited = (tmp_path / "files").read_text().splitlines()
    assert str(worker.log_file) in inherited
    assert get_open_files(second).isdisjoint(inherited)
    # The sidecar lacks the file with a child's message.
    assert [name for name in inherited if name.endswith("(deleted)")] == []
