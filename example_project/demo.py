"""The demonstrations. Each one publishes jobs, starts workers and prints the order in which the jobs ran."""

from __future__ import annotations

import itertools
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

import saas
from kombu import Connection
from load import NIGHTLY_AT, Fleet, build_day
from processes import CELERY, TIMEOUT, run_program, run_worker

from proj import tasks

if TYPE_CHECKING:
    from tests.support.redis_cluster import RedisCluster


def read_journal(count: int) -> list[str]:
    """Wait for *count* jobs to finish, then remove and return their journal entries."""
    deadline = time.monotonic() + TIMEOUT
    while tasks.redis.llen(tasks.JOURNAL) < count:
        if time.monotonic() > deadline:
            sys.exit(f"The jobs did not finish within {TIMEOUT} s")
        time.sleep(0.01)
    return [tasks.redis.lpop(tasks.JOURNAL) for _ in range(count)]


def print_order(label: str, count: int) -> None:
    """Print a row with the next *count* jobs that finish."""
    print(f"  {label:<18}", *read_journal(count))


def show_strategies() -> None:
    """Drain the same three queues with each strategy."""
    print("Strategies: 2 alerts (rank 1), 1 report (rank 2) and 3 emails are waiting.")
    jobs = [tasks.send_email] * 3 + [tasks.build_report] + [tasks.send_alert] * 2
    for strategy in ("priority", "round_robin", "max_len", "min_len"):
        for task in jobs:
            task.delay()
        with run_worker("emails,reports,alerts", "--strategy", strategy):
            print_order(strategy, len(jobs))


def show_priorities() -> None:
    """Let an urgent job overtake older jobs of its queue."""
    print("\nPriorities: reports are queued in the order low, normal, urgent.")
    tasks.build_report.apply_async(["low"], priority=2)
    tasks.build_report.delay("normal")
    tasks.build_report.apply_async(["urgent"], priority=0)
    with run_worker("reports"):
        print_order("run order", 3)


def show_fair_share() -> None:
    """Run the same backlog on a stock worker and on one with fair share."""
    print("\nFair share: Acme queues 9 jobs, then Bolt (weight 2) queues 6 and Coil 3.")
    customers = ["Acme"] * 9 + ["Bolt"] * 6 + ["Coil"] * 3
    # The stock worker uses "solo" because a stock prefork worker can take 30 s to stop.
    for label, pool in {"stock Celery": "solo", "celery-strategies": "strategies"}.items():
        for customer in customers:
            tasks.export_data.delay(customer)
        with run_worker("exports", pool=pool):
            print_order(label, len(customers))


def show_long_job() -> None:
    """Let a long job yield to another customer, and move to a new worker in a deploy."""
    print("\nLong job: Acme exports 12 pages on the only slot. Then Bolt queues one job.")
    tasks.export_pages.delay("Acme", 12)
    with run_worker("exports", name="old") as old:
        entries = read_journal(1)
        tasks.export_data.delay("Bolt")
        while "B" not in entries:
            entries += read_journal(1)
        old.process.terminate()
        old.process.wait()
    entries += read_journal(tasks.redis.llen(tasks.JOURNAL))
    print(f"  {'old worker':<18}", *entries)
    with run_worker("exports", name="new"):
        print_order("after a deploy", 13 - len(entries))


def show_failover() -> None:
    """Kill the active consumer of an ordered queue, so that the standby worker takes over."""
    print("\nOrdered queue: 6 ledger entries, and two workers with 2 slots each.")
    with (
        run_worker("ledger", "--consumer-priority", "10", name="primary", slots=2) as primary,
        run_worker("ledger", name="standby", slots=2),
    ):
        for number in range(1, 7):
            tasks.post_entry.delay(number)
        print_order("both alive", 3)
        time.sleep(0.1)  # Interrupt entry 4, rather than the acknowledgement of entry 3.
        os.killpg(primary.process.pid, signal.SIGKILL)  # The worker and its children.
        print_order("primary killed", 3)


def show_kombu_program() -> None:
    """Let a program without Celery consume plain messages by rank and by customer."""
    print("\nKombu program: Acme queues 3 webhooks, then Bolt 2, and then a refund arrives.")
    messages = [("webhooks", name) for name in ("A1", "A2", "A3", "B1", "B2")]
    with Connection(os.environ["REDIS_URL"]) as connection:
        producer = connection.Producer()
        for queue, name in [*messages, ("refunds", "refund")]:
            producer.publish({"name": name}, routing_key=queue, headers={"fair_key": name[0]})
    with run_program(sys.executable, "kombu_consumer.py", ready="Handled ", count=6) as program:
        print(f"  {'run order':<18}", *re.findall(r"Handled (\w+)", program.log.read_text()))


def run_partition_workers() -> ExitStack:
    """Run a worker for each partition of the exports during a ``with`` block."""
    with ExitStack() as stack:
        for name in ("a", "b", "c"):
            stack.enter_context(run_worker("exports", "--partition", name, name=name))
        return stack.pop_all()


def show_cluster(cluster: RedisCluster) -> None:
    """Spread a queue over three shards, and change the cluster while the jobs run."""
    print("Cluster: 90 exports are spread over three partitions, each on a shard of its own.\n")
    for customer in ["Acme", "Bolt", "Coil"] * 30:
        tasks.export_data.delay(customer, 0.3)
    with run_partition_workers():
        subprocess.run(
            [*CELERY, "-A", "proj", "strategies", "status"], cwd=Path(__file__).parent, check=True
        )
        print("\nThe primary of partition a hands over to its replica.")
        cluster.fail_over("a")
        print("Partition b moves to another shard.")
        cluster.reshard("b")
        counts = sorted(Counter(read_journal(90)).items())
    print("  jobs run          ", *(f"{customer}:{count}" for customer, count in counts))


def serve_dashboard(port: int) -> None:
    """Run the reference deployment and the dashboard, until interrupted."""
    web = ("-A", "saas", "strategies", "web", "--port", str(port))
    with run_program(*CELERY, *web, ready="http://"), Fleet() as fleet:
        fleet.deploy()
        print(f"Dashboard: http://127.0.0.1:{port}/ (Ctrl-C stops everything)")
        print("Acme, Bolt and Coil flood the workers. Compare their waits with those of the shops.")
        # Without the quiet night, so that a visitor nearly always finds a flood.
        requests = [request for request in build_day() if request.at < NIGHTLY_AT]
        for day in itertools.count():
            # So that there are jobs in every state.
            saas.send_email.delay("shop-1", "failed", 0, "ann.example.com")
            saas.send_email.apply_async(["shop-2", "scheduled", 0], countdown=600)
            fleet.run_day(requests, deploy=day == 1)
