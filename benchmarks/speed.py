"""Compare the throughput of celery-strategies, stock Celery, Huey and Dramatiq, each on a private Redis server.

    python3 benchmarks/speed.py [--production] [--slots 4] [--ms 0] [--delay-ms 0] [--rounds 3] [NAME ...]

Each round starts a fresh worker for each tool in turn, and publishes all jobs at once when the worker is idle. Sampled
jobs record their completion time, and the first tenth is warm-up. CPU time is in microseconds per job.

Production settings are stored results, events, late acks and INFO logging. Huey and Dramatiq store results and log at
INFO, but have no events. Dramatiq always acks late, and Huey never does.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

import redis  # noqa: E402

from benchmarks.proxy import run_proxy  # noqa: E402
from celery_strategies.settings.loader import RECOMMENDED  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402

TIMES_KEY = "benchmark:times"
SAMPLES = 20
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")


class Tool(NamedTuple):
    """The command and environment variables that start a worker under test."""

    command: tuple[str, ...]
    env: dict[str, str]


class Measurement(NamedTuple):
    """The result of one round."""

    jobs_per_second: float
    worker_cpu_us: float
    redis_cpu_us: float
    #: The proportional set size of the worker's processes, in which shared pages count once.
    memory_mb: float


def build_tools(slots: int, *, production: bool = False) -> dict[str, Tool]:
    """Return the available worker configurations by name."""
    level, env = ("INFO", {"BENCHMARK_PRODUCTION": "1"}) if production else ("WARNING", {})
    celery = (sys.executable, "-m", "celery", "-A", "jobs", "worker", "-c", str(slots), "-l", level)
    quiet = ("--without-mingle", "--without-gossip")
    found = {}
    for pool in POOLS:
        found[f"celery {pool}"] = Tool((*celery, *quiet, "-P", pool), env)
        ours = (*celery, *quiet, "-P", pool if pool in ("gevent", "eventlet") else "strategies")
        for name, sharing in (("strategies", {}), ("tenants", RECOMMENDED)):
            settings = json.dumps({"strategies_pool": pool, **sharing})
            found[f"{name} {pool}"] = Tool(ours, {**env, "BENCHMARK_SETTINGS": settings})
    for pool, kind, counts in (
        ("prefork", "process", (slots, 1)),
        ("threads", "thread", (1, slots)),
    ):
        huey = ("huey.bin.huey_consumer", "jobs.app", "-k", kind, "-w", str(slots))
        found[f"huey {pool}"] = Tool(
            (sys.executable, "-m", *huey, *(() if production else ("-q",))),
            {**env, "BENCHMARK_LIBRARY": "huey"},
        )
        dramatiq = ("dramatiq", "jobs", "-p", str(counts[0]), "-t", str(counts[1]))
        found[f"dramatiq {pool}"] = Tool(
            (sys.executable, "-m", *dramatiq), {**env, "BENCHMARK_LIBRARY": "dramatiq"}
        )
    return found


def publish(server: RedisServer, tool: Tool, count: int, seconds: float) -> None:
    """Push *count* copies of a message from the tool's own producer, in one transaction."""
    program = "import sys, jobs; [jobs.send(float(sys.argv[1]), mark) for mark in (False, True)]"
    library = tool.env.get("BENCHMARK_LIBRARY", "celery")
    queue = {"celery": "jobs", "huey": "huey.redis.jobs", "dramatiq": "dramatiq:jobs"}[library]
    env = {**os.environ, "BENCHMARK_REDIS": f"{server.url[:-1]}1", **tool.env}
    subprocess.run([sys.executable, "-c", program, str(seconds)], cwd=HERE, env=env, check=True)
    client: Any = redis.Redis.from_url(env["BENCHMARK_REDIS"])
    marked, plain = client.lrange(queue, 0, -1)
    if library == "dramatiq":  # Its list has only ids, and the newest is last.
        plain, marked = client.hmget(f"{queue}.msgs", marked, plain)
    client.flushdb()
    templates = [plain if number % (count // SAMPLES) else marked for number in range(count)]
    with redis.Redis.from_url(server.url).pipeline() as pipeline:
        if library == "dramatiq":
            messages = dict(map(copy_dramatiq_message, templates))
            pipeline.hset(f"{queue}.msgs", mapping=messages).rpush(queue, *messages)
        elif library == "huey":
            pipeline.lpush(queue, *map(copy_huey_message, templates))
        else:
            tenants = (f"tenant {number % 10}" for number in range(count))
            pipeline.lpush(queue, *map(copy_message, templates, tenants))
        pipeline.execute()


def copy_message(raw: bytes, tenant: str) -> bytes:
    """Copy a Celery message with a new ID and a tenant."""
    message: dict[str, Any] = json.loads(raw)
    message["headers"] |= {"id": str(uuid.uuid4()), "fair_key": tenant}
    message["properties"]["delivery_tag"] = message["headers"]["id"]
    return json.dumps(message).encode()


def copy_huey_message(raw: bytes) -> bytes:
    """Copy a pickled message with a new ID, which is the first UUID in it."""
    return re.sub(rb"[0-9a-f]{8}-[0-9a-f-]{27}", str(uuid.uuid4()).encode(), raw, count=1)


def copy_dramatiq_message(raw: bytes) -> tuple[str, str]:
    """Return a new ID, and a copy of a message that has it."""
    message, new_id = json.loads(raw), str(uuid.uuid4())
    message["message_id"] = message["options"]["redis_message_id"] = new_id
    return new_id, json.dumps(message)


def find_processes(process: subprocess.Popen[bytes]) -> dict[Path, list[str]]:
    """Return the ``/proc`` directory and the ``stat`` fields of a process and of its descendants."""
    table = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            table[folder] = (folder / "stat").read_text().rpartition(")")[2].split()
    # The sidecar is a child of the main process, but has a session of its own.
    return {
        folder: fields
        for folder, fields in table.items()
        if str(process.pid) in (fields[1], fields[3])
    }


def get_cpu_time(process: subprocess.Popen[bytes]) -> float:
    """Return the seconds of CPU that the processes of a worker have used."""
    ticks = sum(int(fields[11]) + int(fields[12]) for fields in find_processes(process).values())
    return ticks / os.sysconf("SC_CLK_TCK")


def get_memory_mb(process: subprocess.Popen[bytes]) -> float:
    """Return the proportional set size of the processes of a worker."""
    texts = ((folder / "smaps_rollup").read_text() for folder in find_processes(process))
    return sum(int(text.partition("Pss:")[2].split()[0]) for text in texts) / 1024


def get_redis_cpu_time(server: RedisServer) -> float:
    """Return the seconds of CPU that a server has used."""
    info: Any = server.client.info("cpu")
    return float(info["used_cpu_user"] + info["used_cpu_sys"])


@contextmanager
def run_worker(tool: Tool, url: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a worker during the block. It logs to a file, so that logging costs as much as in production."""
    with log.open("w") as output:
        worker = subprocess.Popen(
            tool.command,
            cwd=HERE,
            env={**os.environ, "BENCHMARK_REDIS": url, **tool.env},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield worker
    except AssertionError:
        print(log.read_text()[-2000:])
        raise
    finally:
        for folder in find_processes(worker):
            with suppress(ProcessLookupError):
                os.kill(int(folder.name), signal.SIGKILL)
        worker.wait()


def measure(tool: Tool, count: int, seconds: float, delay_ms: float = 0) -> Measurement:
    """Run *count* jobs of *seconds* each, with *delay_ms* added to each round trip between the worker and Redis."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = stack.enter_context(closing(RedisServer(folder)))
        url = stack.enter_context(run_proxy(server.port, delay_ms)) if delay_ms else server.url
        worker = stack.enter_context(run_worker(tool, url, folder / "worker.log"))
        client = server.client
        publish(server, tool, SAMPLES, 0)  # Warm up imports and connections.
        wait_until(lambda: client.llen(TIMES_KEY) == SAMPLES, "the worker runs jobs", 30)
        wait_until(lambda: is_idle(worker), "the worker has finished starting", 30)
        client.delete(TIMES_KEY)
        before = get_cpu_time(worker), get_redis_cpu_time(server)
        publish(server, tool, count, seconds)
        wait_until(lambda: client.llen(TIMES_KEY) == SAMPLES, "all jobs have run", 300, 0.05)
        after = get_cpu_time(worker), get_redis_cpu_time(server)
        times = sorted(map(float, client.lrange(TIMES_KEY, 0, -1)))
        skip, step = SAMPLES // 10, count // SAMPLES
        speed = (SAMPLES - 1 - skip) * step / (times[-1] - times[skip])
        cpu_us = (
            (b - a) / ((SAMPLES - 1) * step) * 1e6 for a, b in zip(before, after, strict=True)
        )
        return Measurement(speed, *cpu_us, get_memory_mb(worker))


def is_idle(worker: subprocess.Popen[bytes]) -> bool:
    """Return whether a worker uses less than a quarter of a core for a moment."""
    before = get_cpu_time(worker)
    time.sleep(0.1)
    return get_cpu_time(worker) - before < 0.025


def compare(
    tools: Mapping[str, Tool], count: int, seconds: float, rounds: int, delay_ms: float = 0
) -> dict[str, Measurement]:
    """Measure the tools in turn, and return the medians of the rounds."""
    samples: dict[str, list[Measurement]] = {name: [] for name in tools}
    for _ in range(rounds):
        for name, tool in tools.items():
            samples[name].append(measure(tool, count, seconds, delay_ms))
    return {
        name: Measurement(*map(median, zip(*rows, strict=True))) for name, rows in samples.items()
    }


def main() -> None:
    """Run the benchmarks selected on the command line and print the results."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "names", nargs="*", help="such as 'tenants solo', or 'huey threads' if that is installed"
    )
    parser.add_argument("--production", action="store_true")
    parser.add_argument("--slots", type=int, default=4)
    parser.add_argument("--ms", type=float, default=0, help="how long a job sleeps")
    parser.add_argument("--delay-ms", type=float, default=0, help="added to each round trip")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, help="default: enough for some seconds")
    args = parser.parse_args()
    tools = build_tools(args.slots, production=args.production)
    default = [f"{tool} {pool}" for pool in POOLS[:2] for tool in ("celery", "strategies")]
    selected = {name: tools[name] for name in args.names or default}
    seconds = args.ms / 1000
    count = args.jobs or (int(min(10_000, 5 * args.slots / seconds)) if seconds else 10_000)
    results = compare(selected, count, seconds, args.rounds, args.delay_ms)
    print(f"{args.slots} slots, jobs of {args.ms:g} ms, medians of {args.rounds} rounds")
    print(f"{'':20} {'jobs/s':>8} {'worker µs':>10} {'Redis µs':>9} {'MB':>5}")
    for name, (speed, worker, server, memory) in results.items():
        print(f"{name:20} {speed:8,.0f} {worker:10.0f} {server:9.0f} {memory:5.0f}")


if __name__ == "__main__":
    main()
