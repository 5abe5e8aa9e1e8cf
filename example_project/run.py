"""Demonstrate celery-strategies on real workers, with a temporary Redis server."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

sys.path.append(str(Path(__file__).resolve().parent.parent))

from processes import run_redis

from tools import environment


def main() -> None:
    """Install the dependencies, start Redis and run the demonstrations."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--dashboard", action="store_true", help="flood three workers, and serve the dashboard"
    )
    parser.add_argument(
        "--cluster",
        action="store_true",
        help="use a Redis Cluster of three primaries with replicas",
    )
    parser.add_argument("--port", type=int, default=8555, help="the dashboard's port")
    options = parser.parse_args()
    environment.activate("web" if options.dashboard else None)

    sys.stdout.reconfigure(line_buffering=True)
    # Treat these like Ctrl-C, so that the workers and Redis are stopped.
    for signum in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.default_int_handler)

    with suppress(KeyboardInterrupt), ExitStack() as stack:
        state = Path(stack.enter_context(TemporaryDirectory()))
        os.environ["REDIS_URL"] = stack.enter_context(run_redis(state))
        # The imports below need the installed packages, and the demonstrations need the URLs.
        if options.cluster:
            from tests.support.redis_cluster import RedisCluster

            cluster = stack.enter_context(closing(RedisCluster(state, node_timeout=4)))
            os.environ["CLUSTER_URL"] = cluster.url
        import demo

        if options.cluster:
            demo.show_cluster(cluster)
        elif not options.dashboard:
            demo.show_strategies()
            demo.show_priorities()
            demo.show_fair_share()
            demo.show_failover()
            demo.show_long_job()
            demo.show_kombu_program()
        if options.dashboard:
            demo.serve_dashboard(options.port)
        else:
            print("\nAdd --dashboard to watch 200 tenants share three workers in a browser.")


if __name__ == "__main__":
    main()
