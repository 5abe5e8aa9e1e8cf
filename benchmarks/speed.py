"""Compare the throughput of celery-strategies, stock Celery and Huey, each on a private Redis server.

    python3 benchmarks/speed.py [--slots 4] [--ms 0] [--rounds 3] [--loglevel WARNING] [NAME ...]

Each round starts a fresh worker for each tool in turn, and publishes all jobs at once when the worker is idle. Sampled
jobs record their completion time, and the first tenth is warm-up. CPU time is in microseconds per job.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

import redis  # noqa: E402

from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402

TIMES_KEY = "benchmark:times"
SAMPLES = 20
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")


class Tool(NamedTuple):
    """The command and environment variables that start a worker under test."""

    command: tuple[str, ...]
    env: dict[str, str]


def build_tools(slots: int, level: str) -> dict[str, Tool]:
    """Return the available worker configurations by name."""
    celery = (sys.executable, "-m", "celery", "-A", "jobs", "worker", "-c", str(slots), "-l", level)
    quiet = ("--without-mingle", "--without-gossip")
    found = {}
    for pool in POOLS:
        found[f"celery {pool}"] = Tool((*celery, *quiet, "-P", pool), {})
        ours = (*celery, *quiet, "-P", pool if pool in ("gevent", "eventlet") else "strategies")
        settings = {"strategies_pool": pool}
        found[f"strategies {pool}"] = Tool(ours, {"BENCHMARK_SETTINGS": json.dumps(settings)})
        settings["strategies_fair_share"] = True  # The tenant comes from a header.
        found[f"tenants {pool}"] = Tool(ours, {"BENCHMARK_SETTINGS": json.dumps(settings)})
    for kind in ("process", "thread"):
        huey = (sys.executable, "-m", "huey.bin.huey_consumer", "jobs.app", "-k", kind)
        found[f"huey {kind}"] = Tool((*huey, "-w", str(slots), "-q"), {"BENCHMARK_HUEY": "1"})
    return found


def publish(server: RedisServer, tool: Tool, count: int, seconds: float) -> None:
    """Push *count* copies of a message from the tool's own producer, in one command."""
    program = "import sys, jobs; [jobs.task{}(float(sys.argv[1]), mark) for mark in (False, True)]"
    call = "" if "BENCHMARK_HUEY" in tool.env else ".delay"
    queue = "huey.redis.jobs" if "BENCHMARK_HUEY" in tool.env else "jobs"
    env = {**os.environ, "BENCHMARK_REDIS": f"{server.url[:-1]}1"}
    command = [sys.executable, "-c", program.format(call), str(seconds)]
    subprocess.run(command, cwd=HERE, env={**env, **tool.env}, check=True)
    client = redis.Redis.from_url(env["BENCHMARK_REDIS"])
    marked, plain = client.lrange(queue, 0, -1)
    client.flushdb()
    redis.Redis.from_url(server.url).lpush(
        queue,
        *(
            copy_message(marked if number % (count // SAMPLES) == 0 else plain, number)
            for number in range(count)
        ),
    )


def copy_message(raw: bytes, number: int) -> bytes:
    """Copy a Celery message with a new ID and tenant. Huey's messages are returned unchanged."""
    if not raw.startswith(b"{"):
        return raw
    message: dict[str, Any] = json.loads(raw)
    message["headers"] |= {"id": str(uuid.uuid4()), "fair_key": f"tenant {number % 10}"}
    message["properties"]["delivery_tag"] = message["headers"]["id"]
    return json.dumps(message).encode()


def get_cpu_time(process: subprocess.Popen[bytes]) -> float:
    """Return the seconds of CPU that the processes of a worker have used."""
    ticks = 0
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[3]) == process.pid:  # The session ID.
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(tool: Tool, count: int, seconds: float) -> tuple[float, float, float]:
    """Return jobs per second, and the CPU microseconds per job of the worker and of Redis."""
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder))
        client = server.client
        # Log to a file, so that logging costs as much as in production.
        log = Path(folder, "worker.log")
        with log.open("w") as output:
            worker = subprocess.Popen(
                tool.command,
                cwd=HERE,
                env={**os.environ, "BENCHMARK_REDIS": server.url, **tool.env},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

        def sample_cpu() -> tuple[float, float]:
            info: Any = client.info("cpu")
            return get_cpu_time(worker), info["used_cpu_user"] + info["used_cpu_sys"]

        try:
            publish(server, tool, SAMPLES, 0)  # Warm up imports and connections.
            wait_until(lambda: client.llen(TIMES_KEY) == SAMPLES, "the worker runs jobs", 30)
            client.delete(TIMES_KEY)
            before = sample_cpu()
            publish(server, tool, count, seconds)
            wait_until(lambda: client.llen(TIMES_KEY) == SAMPLES, "all jobs have run", 300, 0.05)
            after = sample_cpu()
            times = sorted(map(float, client.lrange(TIMES_KEY, 0, -1)))
            skip = SAMPLES // 10
            speed = (SAMPLES - 1 - skip) * (count // SAMPLES) / (times[-1] - times[skip])
            worker_cpu, redis_cpu = (
                (b - a) / count * 1e6 for a, b in zip(before, after, strict=True)
            )
            return speed, worker_cpu, redis_cpu
        except AssertionError:
            print(log.read_text()[-2000:])
            raise
        finally:
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
            server.close()


def main() -> None:
    """Run the benchmarks selected on the command line and print the results."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "names", nargs="*", help="such as 'tenants solo', or 'huey thread' if that is installed"
    )
    parser.add_argument("--slots", type=int, default=4)
    parser.add_argument("--ms", type=float, default=0, help="how long a job sleeps")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--jobs", type=int, help="default: enough for some seconds")
    parser.add_argument("--loglevel", default="WARNING")
    args = parser.parse_args()
    tools = build_tools(args.slots, args.loglevel)
    default = [f"{tool} {pool}" for pool in POOLS[:2] for tool in ("celery", "strategies")]
    names = args.names or default
    seconds = args.ms / 1000
    count = args.jobs or (int(min(20_000, 5 * args.slots / seconds)) if seconds else 20_000)
    samples: dict[str, list[tuple[float, float, float]]] = {name: [] for name in names}
    for _ in range(args.rounds):
        for name in names:
            samples[name].append(measure(tools[name], count, seconds))
    print(f"{args.slots} slots, jobs of {args.ms:g} ms, medians of {args.rounds} rounds")
    print(f"{'':20} {'jobs/s':>8} {'worker µs':>10} {'Redis µs':>9}")
    for name in names:
        speed, worker, server = (median(column) for column in zip(*samples[name], strict=True))
        print(f"{name:20} {speed:8,.0f} {worker:10.0f} {server:9.0f}")


if __name__ == "__main__":
    main()
