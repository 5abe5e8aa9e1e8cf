"""Kill children, workers, their helpers and Redis under load, and tell what became of the jobs.

    python3 benchmarks/kills.py [--kills 50] [--pools prefork,threads]

Jobs may run again only if they ran when their process was killed. The times say how long after the kill they did; for
Redis, when the next job began. A queue with a single active consumer is among them: its jobs have to keep their order.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

sys.path[0] = str(Path(__file__).resolve().parent.parent)

from tools import environment  # noqa: E402

if __name__ == "__main__":
    environment.activate("test")

from tests.faults.storm import KINDS, Storm  # noqa: E402
from tests.support.redis_server import RedisServer  # noqa: E402

#: How often each kind is killed, out of twenty.
OFTEN = dict(zip(KINDS, (8, 5, 2, 3, 2), strict=True))


def run(folder: Path, kills: int, pools: list[str]) -> Storm:
    """Kill so often, and return what has happened."""
    broker, log = RedisServer(folder, keep=True), RedisServer(folder)
    storm = Storm(folder, broker, log, (*pools, *pools))
    try:
        for number in range(kills):
            end = time.monotonic() + storm.chance.uniform(0.1, 0.6)
            while time.monotonic() < end:
                storm.work()
                time.sleep(0.01)
            storm.kill(*storm.chance.choices(KINDS, list(OFTEN.values())))
            if (number + 1) % 50 == 0:
                print(f"{number + 1} kills, {sum(storm.sent.values())} jobs", flush=True)
        storm.finish()
        return storm
    finally:
        storm.close()
        broker.close()
        log.close()


def row(name: str, kills: int, times: list[float]) -> None:
    """Print a line of the table."""
    figures = f"{median(times):8.2f} {max(times):8.2f}" if times else ""
    print(f"{name:24} {kills:6} {len(times):6} {figures}")


def main() -> int:
    """Print a table, and return 1 if a job was lost, repeated without need, or out of order."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--pools", default="prefork,threads", help="two workers of each")
    chosen = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        storm = run(Path(folder), chosen.kills, chosen.pools.split(","))
    print(f"\n{'':24} {'kills':>6} {'jobs':>6} {'median s':>8} {'max s':>8}")
    for kind in KINDS:
        kills = [kill for kill in storm.kills if kill.kind == kind]
        row(kind, len(kills), [seconds for kill in kills for seconds in kill.again.values()])
    take_overs = [
        seconds
        for kill in storm.kills
        for name, seconds in kill.again.items()
        if name.startswith("ordered") and kill.kind in ("main process", "container")
    ]
    row("single active consumer", len(take_overs), take_overs)
    faults = {
        "lost": sorted(storm.open),
        "repeated without need": storm.repeated,
        "out of order": storm.disordered,
    }
    print(f"\nOf {sum(storm.sent.values())} jobs", end="")
    for name, jobs in faults.items():
        print(f", {name}: {len(jobs)} {' '.join(jobs[:10])}".rstrip(), end="")
    print()
    return int(any(faults.values()))


if __name__ == "__main__":
    sys.exit(main())
