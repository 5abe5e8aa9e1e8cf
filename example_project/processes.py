"""Start and stop the example's Redis server and workers."""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NamedTuple

#: Seconds to wait for a program to start, or for a job to finish.
TIMEOUT = 60
#: "-W ignore" hides Celery's warning about running as root.
CELERY = (sys.executable, "-W", "ignore", "-m", "celery")


class Program(NamedTuple):
    """A running program, and the file that has its output."""

    process: subprocess.Popen[bytes]
    log: Path


@contextmanager
def run_program(*command: str, ready: str, count: int = 1) -> Iterator[Program]:
    """Run a program during a ``with`` block, which begins once the program has printed *ready*, *count* times."""
    with NamedTemporaryFile() as output:
        log = Path(output.name)
        # A separate session keeps Ctrl-C from stopping Redis before the workers.
        process = subprocess.Popen(
            command, cwd=Path(__file__).parent, stdout=output, stderr=output, start_new_session=True
        )
        try:
            deadline = time.monotonic() + TIMEOUT
            while log.read_text().count(ready) < count:
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"{' '.join(command)} did not start:\n{log.read_text()}")
                time.sleep(0.02)
            yield Program(process, log)
        finally:
            stop_process(process)


def stop_process(process: subprocess.Popen[bytes]) -> None:
    """Terminate a process and wait for it. It may need Redis to stop, so only a second Ctrl-C ends the wait."""
    process.terminate()
    try:
        process.wait()
    finally:
        process.wait()


@contextmanager
def run_redis(directory: Path) -> Iterator[str]:
    """Run a Redis server without persistence on a free local port, and yield its URL."""
    with socket.socket() as reservation:
        # A socket that is bound but not listening reserves the port, and still lets Redis bind to it.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        port = str(reservation.getsockname()[1])
        if sys.platform != "linux":
            reservation.close()  # macOS and the BSDs refuse a second bind to the same address.
        options = ("--bind", "127.0.0.1", "--port", port, "--save", "", "--dir", str(directory))
        with run_program("redis-server", *options, ready="Ready to accept connections"):
            yield f"redis://127.0.0.1:{port}/0"


def run_worker(
    queues: str,
    *options: str,
    app: str = "proj",
    name: str = "example",
    pool: str = "strategies",
    slots: int = 1,
) -> AbstractContextManager[Program]:
    """Run ``celery worker`` on the comma-separated *queues* during a ``with`` block."""
    return run_program(
        *(
            *CELERY,
            "-A",
            app,
            "worker",
            "-P",
            pool,
            "-Q",
            queues,
            "-c",
            str(slots),
            "-n",
            f"{name}@%h",
        ),
        *("-l", "INFO", "--without-mingle", "--without-gossip", *options),
        ready=" ready.",
    )
