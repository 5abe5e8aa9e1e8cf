"""The project for faults, with jobs that wait in the kernel, and a main process that can be slow to send a signal."""

from __future__ import annotations

import os
import random
import signal
import socket
import time
from multiprocessing.sharedctypes import RawValue
from typing import Any

from celery import Task, signals

from celery_strategies.worker.execution import forks
from celery_strategies.worker.pools import process_slot
from celery_strategies.worker.pools.child import Child
from tests.support.project import app, write
from tests.support.waiting import wait_until
from tests.system.faults.project import client, wait_for_gate

send_signal = Child.send_signal
#: The longest that a job of ``race`` waits for its signal, in seconds. The children inherit this memory and share it.
race_seconds = RawValue("d", 0.01)


def send_signal_late(child: Child, *args: Any, **options: Any) -> None:
    """Let the job end between the check and the signal. The child then exits, or starts its next job."""
    client.set("gate", 1)
    wait_until(lambda: client.exists("next job runs") or not child.is_alive())
    send_signal(child, *args, **options)
    client.set("signal is sent", 1)


if app.conf.get("signals_late"):
    Child.send_signal = send_signal_late  # type: ignore[assignment,method-assign]
if app.conf.get("waits_for_threads"):
    process_slot.SHUTDOWN_THREAD_TIMEOUT = process_slot.REPLACEMENT_THREAD_TIMEOUT = 600


@signals.worker_process_shutdown.connect
def flush_reports(**_: object) -> None:
    os.write(1, b"The exit hook has run\n")


@app.task(name="receive", acks_late=True)
def receive() -> None:
    """Log the PID, and wait for a socket on which nothing ever arrives."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        try:
            write(str(os.getpid()))
            ours.recv(1)
        finally:
            os.write(1, b"The job has unwound\n")


@app.task(name="interrupt_fork")
def interrupt_fork() -> None:
    """Get a soft time limit in the middle of a fork, and log whether the thread still blocks any signal."""
    forks._block_signals()
    try:
        while (
            True
        ):  # The idle thread takes the signal. This one runs the handler between two lines.
            time.sleep(0.01)
    finally:
        write(f"{len(signal.pthread_sigmask(signal.SIG_BLOCK, ()))} blocked")


@app.task(name="first")
def first(resets_sigterm: bool) -> None:
    """Wait for the gate. Some libraries put back the default action of SIGTERM."""
    if resets_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    write("first")
    wait_for_gate()


@app.task(name="next")
def next_job() -> None:
    """Run until the signal for the first job has been sent."""
    client.set("next job runs", 1)
    wait_until(lambda: client.exists("signal is sent"))
    write("next done")


@app.task(name="race", bind=True)
def race(self: Task, signal_name: str) -> None:
    """Terminate this job, and end at about the time when the signal comes.

    That time depends on the machine's load. So a job that is hit shortens the wait of the next ones by three steps, and
    a job that is missed lengthens it by one. About a quarter of the jobs are then hit.
    """
    step = 1.05
    race_seconds.value /= step**3  # In advance, because a job that is hit gets no further.
    app.control.revoke(self.request.id, terminate=True, signal=signal_name)
    time.sleep(random.uniform(0, race_seconds.value))
    race_seconds.value *= step**4
