"""Compare the async throughput of one process in celery-strategies, arq, SAQ and taskiq.

    python3 -m venv benchmarks/.peers
    benchmarks/.peers/bin/pip install arq "saq[redis]" "taskiq<0.12" taskiq-redis
    python3 benchmarks/coroutines.py [--slots 100] [--ms 5] [--jobs 10000] [--rounds 3] [NAME ...]

All jobs are queued before the worker starts, and the first tenth is warm-up. --slots 1000 --ms 1000 --jobs 1000
measures a thousand concurrent one-second jobs. Memory and connections are sampled at the end.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path[0] = str(HERE.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from tests.support.redis_server import RedisServer  # noqa: E402
from tests.support.waiting import wait_until  # noqa: E402

TIMES_KEY, SAMPLES = "benchmark:times", 20  # as in peers.py
PEERS = HERE / ".peers" / "bin"
PUBLISH = (
    "import asyncio, sys, peers; asyncio.run(peers.publish(int(sys.argv[1]), float(sys.argv[2])))"
)


def build_commands(slots: int) -> dict[str, list[str]]:
    """Return the command of each tool's worker."""
    celery = [sys.executable, "-m", "celery", "-A", "peers", "worker", "-c", str(slots)]
    taskiq = ["taskiq", "worker", "peers:broker", "--workers", "1"]
    return {
        "strategies": [*celery, "-P", "strategies", "-l", "WARNING"],
        "arq": [str(PEERS / "arq"), "peers.Worker"],
        "saq": [str(PEERS / "saq"), "peers.settings"],
        "taskiq": [str(PEERS / taskiq[0]), *taskiq[1:], "--max-async-tasks", str(slots)],
    }


def measure(name: str, slots: int, count: int, seconds: float) -> tuple[float, float, int, int]:
    """Return jobs per second, seconds from the first completion to the last, memory in MB, and connections."""
    with tempfile.TemporaryDirectory() as folder:
        server = RedisServer(Path(folder))
        client: Any = server.client
        env = {
            **os.environ,
            "BENCHMARK_REDIS": server.url,
            "BENCHMARK_TOOL": name,
            "BENCHMARK_SLOTS": str(slots),
            "PYTHONPATH": f"{HERE.parent}:{HERE}",
        }
        python = sys.executable if name == "strategies" else str(PEERS / "python")
        subprocess.run(
            [python, "-c", PUBLISH, str(count), str(seconds)], cwd=HERE, env=env, check=True
        )
        log = Path(folder, "log")
        with log.open("w") as output:
            worker = subprocess.Popen(
                build_commands(slots)[name],
                cwd=HERE,
                env=env,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        try:
            wait_until(lambda: client.llen(TIMES_KEY) == SAMPLES, "all jobs have run", 120, 0.05)
            times = sorted(map(float, client.lrange(TIMES_KEY, 0, -1)))
            skip = SAMPLES // 10
            speed = (SAMPLES - 1 - skip) * (count // SAMPLES) / max(0.001, times[-1] - times[skip])
            status = Path(f"/proc/{worker.pid}/status").read_text()
            memory = int(status.partition("VmRSS:")[2].split()[0]) // 1024
            connections = client.info("clients")["connected_clients"] - 1
            return speed, times[-1] - times[0], memory, connections
        except AssertionError:
            print(log.read_text()[-2000:])
            raise
        finally:
            os.killpg(worker.pid, signal.SIGKILL)
            worker.wait()
            server.close()


def main() -> None:
    """Run the benchmarks selected on the command line and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("names", nargs="*", help="default: all")
    parser.add_argument("--slots", type=int, default=100)
    parser.add_argument("--ms", type=float, default=5)
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # Run the cleanup on SIGTERM too.
    names = args.names or list(build_commands(0))
    samples: dict[str, list[tuple[float, float, int, int]]] = {name: [] for name in names}
    for _ in range(args.rounds):
        for name in names:
            samples[name].append(measure(name, args.slots, args.jobs, args.ms / 1000))
    print(
        f"{args.slots} at once, {args.jobs:,} jobs of {args.ms:g} ms, medians of {args.rounds} rounds"
    )
    print(f"{'':12} {'jobs/s':>8} {'from first to last end':>23} {'MB':>5} {'connections':>12}")
    for name in names:
        speed, span, memory, connections = (
            median(item) for item in zip(*samples[name], strict=True)
        )
        print(f"{name:12} {speed:8,.0f} {span:21.2f} s {memory:5.0f} {connections:12.0f}")


if __name__ == "__main__":
    main()
