"""Jobs a second: celery-strategies, stock Celery and Huey, side by side on a Redis of their own.

    python3 benchmarks/speed.py [--slots 4] [--ms 0] [--rounds 3] [--loglevel WARNING] [NAME ...]

Each round starts every worker anew, one after the other. A worker is ready and idle when all jobs come at once. Some
jobs write down when they end; the first tenth does not count. CPU is what a job costs, in microseconds, of the
worker's processes and of Redis.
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

TIMES = "benchmark:times"
MARKS = 20
POOLS = ("prefork", "threads", "solo", "gevent", "eventlet")


class Tool(NamedTuple):
    """Something that runs jobs: how to start its worker, and with which environment."""

    command: tuple[str, ...]
    env: dict[str, str]


def tools(slots: int, level: str) -> dict[str, Tool]:
    """Return all that can be measured, by name."""
    celery = (sys.executable, "-m", "celery", "-A", "jobs", "worker", "-c", str(slots), "-l", level)
    quiet = ("--without-mingle", "--without-gossip")
    found = {}
    for pool in POOLS:
        found[f"celery {pool}"] = Tool((*celery, *quiet, "-P", pool), {})
        ours = (*celery, *quiet, "-P", pool if pool in ("gevent", "eventlet") else "strategies")
        settings = {"strategies_pool": pool}
        found[f"strategies {pool}"] = Tool(ours, {"BENCHMARK_SETTINGS": json.dumps(settings)})
        settings["strategies_fair_share"] = True  # A header says whose job it is.
        found[f"tenants {pool}"] = Tool(ours, {"BENCHMARK_SETTINGS": json.dumps(settings)})
    for kind in ("process", "thread"):
        huey = (sys.executable, "-m", "huey.bin.huey_consumer", "jobs.app", "-k", kind)
        found[f"huey {kind}"] = Tool((*huey, "-w", str(slots), "-q"), {"BENCHMARK_HUEY": "1"})
    return found


def publish(server: RedisServer, tool: Tool, count: int, seconds: float) -> None:
    """Queue so many jobs at once: copies of what the tool's own producer sends."""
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
            copy(marked if number % (count // MARKS) == 0 else plain, number)
            for number in range(count)
        ),
    )


def copy(raw: bytes, number: int) -> bytes:
    """Return a message with an id and a tenant of its own. Huey does not care."""
    if not raw.startswith(b"{"):
        return raw
    message: dict[str, Any] = json.loads(raw)
    message["headers"] |= {"id": str(uuid.uuid4()), "fair_key": f"tenant {number % 10}"}
    message["properties"]["delivery_tag"] = message["headers"]["id"]
    return json.dumps(message).encode()


def used_cpu(process: subprocess.Popen[bytes]) -> float:
    """Return the seconds of CPU that the processes of a worker have used."""
    ticks = 0
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            fields = (folder / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[3]) == process.pid:  # its session
            ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(tool: Tool, count: int, seconds: float) -> tuple[float, float, float]:
    """Return jobs a second, and microseconds of CPU for each: of the worker, of Redis."""
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder))
        client = server.client
        # What a worker says costs it as much as on a server: it goes to a file.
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

        def cpu() -> tuple[float, float]:
            info: Any = client.info("cpu")
            return used_cpu(worker), info["used_cpu_user"] + info["used_cpu_sys"]

        try:
            publish(server, tool, MARKS, 0)  # All is imported and connected once these have run.
            wait_until(lambda: client.llen(TIMES) == MARKS, "the worker runs jobs", 30)
            client.delete(TIMES)
            before = cpu()
            publish(server, tool, count, seconds)
            wait_until(lambda: client.llen(TIMES) == MARKS, "all jobs have run", 300, 0.05)
            after = cpu()
            times = sorted(map(float, client.lrange(TIMES, 0, -1)))
            skip = MARKS // 10
            speed = (MARKS - 1 - skip) * (count // MARKS) / (times[-1] - times[skip])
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
    """Measure what the command line names, and print a table."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # End what runs, too.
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
    chosen = parser.parse_args()
    known = tools(chosen.slots, chosen.loglevel)
    default = [f"{tool} {pool}" for pool in POOLS[:2] for tool in ("celery", "strategies")]
    names = chosen.names or default
    seconds = chosen.ms / 1000
    count = chosen.jobs or (int(min(20_000, 5 * chosen.slots / seconds)) if seconds else 20_000)
    samples: dict[str, list[tuple[float, float, float]]] = {name: [] for name in names}
    for _ in range(chosen.rounds):
        for name in names:
            samples[name].append(measure(known[name], count, seconds))
    print(f"{chosen.slots} slots, jobs of {chosen.ms:g} ms, medians of {chosen.rounds} rounds")
    print(f"{'':20} {'jobs/s':>8} {'worker µs':>10} {'Redis µs':>9}")
    for name in names:
        speed, worker, server = (median(column) for column in zip(*samples[name], strict=True))
        print(f"{name:20} {speed:8,.0f} {worker:10.0f} {server:9.0f}")


if __name__ == "__main__":
    main()
