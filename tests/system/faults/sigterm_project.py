"""The project for faults, with tasks that block in the kernel or start processes, and children that start slowly."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

from celery import signals

from tests.support.project import app, write
from tests.system.faults.project import client, wait_for_gate


@signals.worker_process_init.connect
def start_slowly(**_: object) -> None:
    if client.exists("start slowly"):
        write("starting")
        wait_for_gate()


@app.task(name="read_pipe")
def read_pipe() -> None:
    """Log the PID, and then what the test writes to a named pipe."""
    write(str(os.getpid()))
    try:
        write(Path("pipe").read_text())
    finally:
        write("unwound")


@app.task(name="terminate_processes")
def terminate_processes() -> None:
    """Log the PID, wait for the gate, and log the exit codes of a program and a fork that get SIGTERM."""
    write(str(os.getpid()))
    wait_for_gate()
    program = subprocess.Popen(["sleep", "600"])
    program.terminate()
    if not (pid := os.fork()):
        time.sleep(600)
    os.kill(pid, signal.SIGTERM)
    write(f"{program.wait()} {os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}")
