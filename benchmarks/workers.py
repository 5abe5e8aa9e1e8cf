"""Redis servers and workers. By default, those run the app in ``jobs.py``."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from tests.support.processes import ProcessTree
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parent.parent
#: The Redis hash with the start time of each job of a replayed log, by its number.
STARTS_KEY = "benchmark:starts"


def exit_on_sigterm() -> None:
    """Make a SIGTERM unwind the stack, so that this process stops its servers and workers."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))


@contextmanager
def run_redis() -> Iterator[RedisServer]:
    """Run a server that logs every call of more than a millisecond."""
    options = ("--slowlog-log-slower-than", "1000", "--slowlog-max-len", "100000")
    with (
        tempfile.TemporaryDirectory() as folder,
        closing(RedisServer(Path(folder), *options)) as server,
    ):
        yield server


@contextmanager
def run_worker(
    server: RedisServer,
    slots: int,
    *options: str,
    pool: str = "strategies",
    source: Path = ROOT,
    app: str = "benchmarks.jobs",
    **settings: object,
) -> Iterator[ProcessTree]:
    """Run a worker with some command-line options and settings. The block begins when it is ready.

    The worker imports ``celery_strategies`` from the directory *source*.
    """
    name = uuid.uuid4().hex
    command = [sys.executable, "-m", "celery", "-A", app, "worker", "-n", name, "-P", pool]
    command += ["-c", str(slots), "--without-mingle", "--without-gossip", *options]
    env = {**os.environ, "BENCHMARK_REDIS": server.url, "BENCHMARK_SETTINGS": json.dumps(settings)}
    env |= {"PYTHONPATH": str(ROOT), "BENCHMARK_STARTS_KEY": STARTS_KEY}
    log = server.folder / f"{name}.log"
    with closing(ProcessTree(command, log, env, cwd=source)) as worker:
        try:
            wait_until(lambda: "The worker is ready" in log.read_text(), "the worker starts", 60)
            yield worker
        except AssertionError:
            print(log.read_text()[-2000:], file=sys.stderr)
            raise


def get_data_bytes(server: RedisServer) -> int:
    """Return the memory that a server uses, apart from the buffers of its clients and the heap of its scripts.

    From Redis 7.4 on, ``used_memory`` includes Lua's heap, which grows and shrinks by megabytes with its garbage.
    """
    info: Any = server.client.info("memory")
    heap = info["used_memory_vm_total"] if server.counts_lua_heap else 0
    return info["used_memory"] - info["mem_clients_normal"] - heap
