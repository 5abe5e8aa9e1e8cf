"""Run ``celery worker`` as a subprocess and observe it from outside."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from celery import Celery
from kombu.exceptions import OperationalError
from kombu.pidbox import Mailbox
from redis import RedisError

from celery_strategies.consumer.ipc.table import Phase, SlotTable
from tests.support.processes import ProcessTree
from tests.support.waiting import wait_for_exit, wait_until

ROOT = Path(__file__).resolve().parents[2]
#: For the programs that tests start.
PYTHONPATH = os.pathsep.join(map(str, (ROOT, ROOT / "tests/support/fast_start")))
GREEN_POOLS = ("gevent", "eventlet")
#: In seconds. A start takes several seconds of CPU time, and a dozen workers may start on two CPUs at once.
STARTUP_TIMEOUT = 90
#: Environments in which a worker sees only the system calls of another platform. Python loads only the first
#: ``sitecustomize`` on its path.
MACOS, WINDOWS = (
    {"PYTHONPATH": os.pathsep.join(map(str, (ROOT / "tests/support" / name, PYTHONPATH)))}
    for name in ("macos", "windows")
)
#: Options of workers. In the last two, Celery's consumer reads nothing, and so does not notice a restart of Redis.
DATA_LOSS_WORKERS = {
    "prefork": {},
    "gevent": {"pool": "gevent"},
    "no remote control": {"worker_enable_remote_control": False},
}


def project_environment(
    log_url: str, settings: Mapping[str, Any], *, stock: bool = False
) -> dict[str, str]:
    """Return the environment variables that configure ``tests.support.project`` in a subprocess."""
    # Celery keeps this bookkeeping entry among the settings, and it is not JSON serializable.
    settings = {name: value for name, value in settings.items() if name != "deprecated_settings"}
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith("PYTEST")},
        "PYTHONPATH": PYTHONPATH,
        "TEST_PROJECT": json.dumps({"log_url": log_url, "settings": settings, "stock": stock}),
    }


def save_coverage(get_pids: Callable[[], Sequence[int]]) -> None:
    """Under ``tox -e coverage``, make processes save their data, which SIGKILL would lose."""
    if folder := os.environ.get("COVERAGE_CONFIRMATIONS"):
        pids = get_pids()
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGWINCH)
        with suppress(AssertionError):  # A process may be suspended, or may have exited.
            wait_until(
                lambda: all(Path(folder, str(pid)).exists() for pid in pids),
                timeout=2,
                scale_timeout=False,
            )


def can_ping(settings: Mapping[str, Any]) -> bool:
    """Return whether a worker has remote control, and its settings suffice to send a command and get the reply."""
    url = settings.get("broker_url")
    if not url or "credential_provider" in url or settings.get("broker_write_url"):
        return False
    return bool(settings.get("worker_enable_remote_control", True))


class Worker:
    """A running ``celery worker``.

    Args:
        folder: The working directory, which also holds the worker's log.
        log_url: The Redis server to which tasks write their entries.
        settings: Celery settings.
        queues: The value of ``-Q``. If empty, the worker consumes the configured queues.
        *options: Extra command-line arguments.
        pool: The value of ``strategies_pool``, or of ``-P`` for a stock worker.
        slots: The value of ``-c``.
        stock: Run a plain Celery worker.
        script: Run the ``celery`` script, which unlike ``python -m`` leaves *folder* out of ``sys.path``.
        project: The value of ``-A``.
        env: Extra environment variables.
        wait: Block until the worker is ready: see :meth:`is_ready`.
    """

    def __init__(
        self,
        folder: Path,
        log_url: str,
        settings: Mapping[str, Any],
        queues: str,
        *options: str,
        pool: str = "prefork",
        slots: int = 1,
        stock: bool = False,
        script: bool = False,
        project: str = "tests.support.project",
        env: Mapping[str, str] | None = None,
        wait: bool = True,
    ) -> None:
        self.name = f"{uuid.uuid4().hex[:8]}@test"
        self.log_file = folder / f"{self.name}.log"
        self._table_file = folder / f"{self.name}.table"
        self.pool = pool
        self._settings = settings
        self._has_answered = False
        self._ping_timeout = 0.25
        if not stock:
            settings = {"strategies_pool": pool, **settings}
            pool = pool if pool in GREEN_POOLS else "strategies"
        program = [str(Path(sys.executable).with_name("celery"))] if script else ["-m", "celery"]
        command = [
            *(sys.executable, *program, "-A", project, "worker", "-n", self.name),
            *("-P", pool, "-c", str(slots), "-l", "INFO"),
            *(("-Q", queues) if queues else ()),
            # These steps would add a second to every start.
            *("--without-mingle", "--without-gossip"),
            *options,
        ]
        env = {
            **project_environment(log_url, settings, stock=stock),
            "TEST_WORKER": self.name,
            "TEST_TABLE_FILE": str(self._table_file),
            **(env or {}),
        }
        self._tree = ProcessTree(command, self.log_file, env, cwd=folder)
        self.process = self._tree.process
        if wait:
            try:
                wait_until(self.is_ready, f"worker {self.name} is ready", STARTUP_TIMEOUT)
            except BaseException:
                self.close()  # The caller never gets this object, so it cannot clean up.
                raise

    def is_ready(self) -> bool:
        """Return whether the worker has finished starting and has answered a ping. Fail if it has exited.

        Celery logs "ready" before it subscribes to remote control, and a command in between is lost. That line must do
        for a worker without remote control, for a broker that the test cannot reach, and for a busy solo worker.
        """
        log = self.log()
        assert self.process.poll() is None, log
        if " ready.\n" not in log or not self._have_parts_started():
            return False
        is_busy = self.pool == "solo" and "] received" in log
        if is_busy or not can_ping(self._settings):
            return True
        self._has_answered = self._has_answered or self._ping() is not False
        return self._has_answered

    def _have_parts_started(self) -> bool:
        """Return whether the sidecar has sent its first heartbeat, and all slots have started.

        On a busy machine, that is seconds after "ready". A test that breaks Redis, or counts connections or commands,
        would meet the startup at a random point. The wait also ends at an error of Redis, after which that point may
        never come, and at the first job, which the test may have to catch while it runs.
        """
        if (table := self.open_table()) is None:
            return True
        worker = table.worker
        if worker.next_error_log_at or worker.next_connect_log_at:
            return True
        if any(slot.job for slot in table.slots):
            return True
        return bool(worker.heartbeat_at) and Phase.STARTING not in table.phases.tobytes()

    def open_table(self) -> SlotTable | None:
        """Map the worker's shared memory. None for a stock worker, for another project, and after the worker's exit."""
        with suppress(OSError):
            path, capacity = json.loads(self._table_file.read_text())
            with Path(path).open("r+b") as file:
                return SlotTable(capacity, (), file.fileno())
        return None

    def begin_shutdown(self, signum: int = signal.SIGTERM) -> None:
        """Signal the main process, and wait until the slots have stopped fetching. Celery logs a shutdown earlier."""
        table = self.open_table()
        assert table is not None
        self.process.send_signal(signum)
        wait_until(lambda: table.worker.stopping, f"{self.name} has begun to shut down")

    def wait_for_ping(self) -> None:
        """Wait until remote control works again after a reconnect."""
        wait_until(self._ping, f"{self.name} answers", 40)

    def _ping(self) -> bool | None:
        """Return whether the worker replies, or None if the broker is unusable."""
        # A ping that is sent too early costs the whole timeout, but a busy machine needs a long one.
        timeout, self._ping_timeout = self._ping_timeout, min(2 * self._ping_timeout, 2)
        # An option may have changed the name.
        names = re.findall(r" (\S+) ready\.\n", self.log())[-1:]
        with Celery(set_as_current=False) as app:
            app.conf.update(self._settings)
            try:
                with app.connection_for_read() as connection:
                    connection.ensure_connection(max_retries=0)
                    mailbox = Mailbox(app.conf.control_exchange, "fanout", connection)
                    return bool(mailbox.call(names, "ping", timeout=timeout))
            except OperationalError, RedisError:
                return None

    def log(self) -> str:
        """Return the worker's output so far."""
        return self.log_file.read_text(errors="replace")

    def wait_for_line(self, text: str, count: int = 1) -> None:
        """Wait until the worker's output contains *text*, *count* times."""
        wait_until(lambda: self.log().count(text) >= count, f"{self.name} logs {text!r}", 40)

    def end(self, signum: int = signal.SIGTERM) -> int:
        """Signal the main process, wait until all processes have ended, and return the exit code."""
        self.process.send_signal(signum)
        return self.wait()

    def wait(self) -> int:
        """Wait for the main process and its descendants to exit, and return the exit code."""
        code = wait_for_exit(self.process)
        wait_until(lambda: not self.processes(), f"all processes of {self.name} have exited")
        return code

    def processes(self) -> list[int]:
        """Return the PIDs of the worker's live processes: main process, children and sidecar."""
        return self._tree.find_pids()

    def crash(self) -> None:
        """Kill all processes without letting any of them react, as when a container dies."""
        save_coverage(self.processes)
        for pid in self.processes():
            os.kill(pid, signal.SIGSTOP)
        self._tree.close()

    def close(self) -> None:
        """Kill all of the worker's processes."""
        save_coverage(self.processes)
        self._tree.close()
        assert not re.findall("The sidecar has imported .* late", self.log())
