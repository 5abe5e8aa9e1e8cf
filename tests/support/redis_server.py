"""Redis servers of the tests' own. They listen on 127.0.0.1 only, each on a free port."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from pathlib import Path

import redis

from tests.support.waiting import wait_until


def free_port() -> int:
    """Return a port that nobody listens on."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = int(free.getsockname()[1])
    # A node of a cluster also needs the port that is 10,000 higher.
    return port if port < 55_000 else free_port()


class RedisServer:
    """A running redis-server; its program is ``REDIS_SERVER``, by default the one on PATH.

    *folder* is for its files. With *keep* it writes what it is told to disk at once, and knows it after a restart.
    *options* are more arguments for the program.
    """

    def __init__(self, folder: Path, *options: str, keep: bool = False) -> None:
        self.folder = folder
        self.port = free_port()
        self.url = f"redis://127.0.0.1:{self.port}/0"
        self.client = redis.Redis(port=self.port, decode_responses=True)
        self.command = [
            os.environ.get("REDIS_SERVER", "redis-server"),
            *options,  # First, since the file of a Sentinel has to be.
            *("--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(folder)),
            *("--save", "", "--appendonly", "yes" if keep else "no", "--appendfsync", "always"),
        ]
        self.start()

    def start(self) -> None:
        """Start the program, and return when it answers."""
        with (self.folder / "redis.log").open("a") as log:
            # Ctrl-C in a terminal is for the tests, not for their servers.
            self.process = subprocess.Popen(self.command, stdout=log, start_new_session=True)
        wait_until(self.answers, f"redis-server answers on port {self.port}")

    def answers(self) -> bool:
        """Whether it is there, and has loaded its data."""
        assert self.process.poll() is None, self.log()
        try:
            return bool(self.client.ping())
        except redis.ConnectionError:
            return False

    def stop(self, signum: int = signal.SIGTERM) -> None:
        """End it; SIGKILL gives it no time to say anything to anybody."""
        self.process.send_signal(signum)
        self.process.wait()
        self.client.close()

    def restart(self, signum: int = signal.SIGTERM) -> None:
        """Stop and start it."""
        self.stop(signum)
        self.start()

    def close(self) -> None:
        """End it if it still runs, also if it was stopped with SIGSTOP."""
        if self.process.poll() is None:
            self.stop(signal.SIGKILL)

    def log(self) -> str:
        """Return what it has said."""
        return (self.folder / "redis.log").read_text()
