"""Measure what limits a large installation.

upkeep      the Redis CPU time for 1,000 workers of 16 busy slots and a heartbeat interval of 10 s, which run the
            sidecar's own code in this process
queues      the commands that a real, idle worker with 300 queues causes, including those in scripts
probe       the CPU time of one health probe, and of a Python that does nothing
recovery    the Redis time for recovering a dead worker, by the number of its jobs
flood       how soon a tenant's job starts behind 500,000 jobs of another, which were queued while no worker ran
tenants     the Redis CPU time for each job of a backlog that belongs to 10, 1,000 or 100,000 tenants
large       the Redis CPU time for each job of a backlog of 2 MB jobs, beside a stock worker
partitions  the Redis CPU time for each job on a single server, and on the busiest shard of three
"""

from __future__ import annotations

import argparse
import heapq
import os
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any

from celery import Celery
from kombu import Connection

from benchmarks.tables import format_table, write_sections
from benchmarks.workers import STARTS_KEY, run_redis, run_worker
from celery_strategies.broker.models import QueueOptions, QueueSpec, WorkerInfo
from celery_strategies.broker.operations.store import open_store
from celery_strategies.broker.operations.workers import get_workers
from celery_strategies.broker.partitions import open_partitions
from celery_strategies.broker.store import Store
from celery_strategies.consumer.ipc.control_log import AddQueue
from celery_strategies.consumer.ipc.notices import NoticeWriter
from celery_strategies.consumer.ipc.shared import WorkerConfig
from celery_strategies.consumer.ipc.table import Phase
from celery_strategies.consumer.sidecar.context import SidecarConfig, SidecarContext
from celery_strategies.consumer.sidecar.main import Sidecar
from celery_strategies.contrib.stats.store import get_usage
from celery_strategies.publishing.batch import publish_batch
from celery_strategies.settings.loader import RECOMMENDED
from tests.support.processes import get_cpu_time
from tests.support.redis_cluster import PARTITIONS, RedisCluster
from tests.support.redis_server import RedisServer
from tests.support.waiting import wait_until

FAIR = QueueOptions(tenant_header="fair_key", weight_header="fair_weight")
Figures = dict[str, float]


def get_redis_cpu_time(server: RedisServer) -> float:
    """Return the seconds of CPU that a server has used."""
    return get_cpu_time(server.process.pid)


def get_longest_call_ms(server: RedisServer) -> float:
    """Return the duration of the longest call since the slow log was reset, or 1 if none was longer."""
    entries: Any = server.client.slowlog_get(100_000)
    return max((entry["duration"] for entry in entries), default=1000) / 1000


def fill(server: RedisServer, count: int, *tenants: str, task: str = "job") -> None:
    """Push copies of a stock producer's message to the queue ``jobs``, for each of the tenants in turn."""
    with Celery(broker=server.url) as app:
        task_id = app.send_task(task, (0, 0), queue="model", headers={"fair_key": "TENANT"}).id
    model: Any = server.client.rpop("model")
    for start in range(0, count, 1000):
        copies = (
            model.replace(task_id, str(uuid.uuid4())).replace("TENANT", tenants[n % len(tenants)])
            for n in range(start, min(count, start + 1000))
        )
        server.client.lpush("jobs", *copies)


def reserve(store: Store, worker_id: str, slots: int) -> None:
    """Let each slot of a registered worker fetch a job."""
    for slot in range(slots):
        assert store.fetch(worker_id, slot, [QueueSpec("jobs")])


def create_busy_sidecar(url: str, slots: int, notices: NoticeWriter) -> Sidecar:
    """Return the sidecar of a worker with three queues, whose slots all run a job."""
    name = uuid.uuid4().hex[:12]
    info = WorkerInfo(name, os.getpid(), time.time(), lease=40, heartbeat_interval=10)
    worker = WorkerConfig(name, info, ("job",), slots)
    context = SidecarContext(SidecarConfig(worker, [Connection(url)], None, 5), notices)
    for position, queue in enumerate(("jobs", "reports", "emails")):
        context.control_log.broadcast(AddQueue(QueueSpec(queue), FAIR, position))
    context.table.worker.peak_slots = slots
    for slot in range(slots):
        context.table.phases[slot] = Phase.RUNNING
    sidecar = Sidecar(context)
    sidecar.run_duties()
    reserve(context.store, name, slots)
    return sidecar


def measure_upkeep(workers: int = 1000, slots: int = 16, seconds: float = 40) -> Figures:
    """Run the sidecars of a fleet in which no job ends, while more jobs wait."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    with run_redis() as server, open(os.devnull, "wb") as discard:  # noqa: PTH123
        fill(server, workers * slots + 1000, "acme")
        notices, sidecars = NoticeWriter(discard.fileno()), list[Sidecar]()
        schedule: list[tuple[float, int]] = []

        def run_until(deadline: float) -> None:
            while schedule and schedule[0][0] < deadline:
                due_at, number = schedule[0]
                time.sleep(max(0, due_at - time.monotonic()))
                sidecars[number].run_duties()
                # In its own process, a sidecar finishes a compaction of the usage log at once. If it waited here for
                # all other sidecars, they would begin the same compaction.
                while sidecars[number].has_unfinished_work:
                    sidecars[number].run_duties()
                heapq.heapreplace(
                    schedule, (max(sidecars[number].next_run, time.monotonic()), number)
                )

        for number in range(workers):
            sidecars.append(create_busy_sidecar(server.url, slots, notices))
            heapq.heappush(schedule, (time.monotonic(), number))
            run_until(time.monotonic())
        run_until(time.monotonic() + 20)
        server.client.slowlog_reset()
        server.client.config_resetstat()
        before, start = get_redis_cpu_time(server), time.monotonic()
        run_until(start + seconds)
        share = (get_redis_cpu_time(server) - before) / (time.monotonic() - start)
        registered = get_workers(sidecars[0].context.store, time.time())
        held = sum(len(each.running_jobs) for each in registered if each.is_alive)
        assert held == workers * slots, "a worker has lost its lease"
        stats: Any = server.client.info("commandstats")
        # The time of a script includes that of its commands.
        busy_us = sum(
            stats.get(f"cmdstat_{name}", {"usec": 0})["usec"]
            for name in ("evalsha", "fcall", "exists", "zcount")
        )
        return {
            "Redis CPU, % of a core": 100 * share,
            "Of that for running commands, % of a core": busy_us / seconds / 1e4,
            "Longest call to Redis, ms": get_longest_call_ms(server),
        }


def measure_queues(count: int = 300, seconds: float = 20) -> Figures:
    """Count the commands of one idle worker with four slots, with and without fair share."""
    servers = {}
    queues = ",".join(f"queue-{number}" for number in range(count))
    with ExitStack() as stack:
        for label, settings in (("without fair share", {}), ("with fair share", RECOMMENDED)):
            servers[label] = server = stack.enter_context(run_redis())
            stack.enter_context(run_worker(server, 4, "-Q", queues, **settings))
        time.sleep(5)
        for server in servers.values():
            server.client.config_resetstat()
        time.sleep(seconds)
        stats: dict[str, Any] = {
            label: each.client.info("stats") for label, each in servers.items()
        }
    return {
        f"Commands a second, {label}": each["total_commands_processed"] / seconds
        for label, each in stats.items()
    }


def measure_probe(count: int = 50) -> Figures:
    """Probe a real worker. Most of the cost is Python's start, which an editable install makes dearer."""

    def measure(*command: str | Path) -> float:
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)

    probe = Path(sys.executable).with_name("celery-strategies-health")
    with run_redis() as server:
        path = str(server.folder / "health")
        with run_worker(server, 4, "--health-socket", path):
            samples = [
                (measure(probe, "live", path), measure(sys.executable, "-c", ""))
                for _ in range(count)
            ]
    names = ("CPU of the probe's process, ms", "Of that for starting Python, ms")
    return dict(zip(names, map(median, zip(*samples, strict=True)), strict=True))


def measure_recovery() -> Figures:
    """Unregister crashed workers of three sizes."""
    figures = {}
    for slots in (100, 1000, 10_000):
        with run_redis() as server, closing(open_store(Connection(server.url))) as store:
            fill(server, slots, "acme")
            store.heartbeat("dead", WorkerInfo("dead", queues=("jobs",)))
            reserve(store, "dead", slots)
            server.client.slowlog_reset()
            before = get_redis_cpu_time(server)
            assert store.unregister("dead", max_deliveries=5) == (slots, 0)
            figures[f"Redis CPU a job if the worker held {slots:,}, µs"] = (
                (get_redis_cpu_time(server) - before) / slots * 1e6
            )
            figures["Longest call to Redis, ms"] = max(
                figures.pop("Longest call to Redis, ms", 0), get_longest_call_ms(server)
            )
    return figures


def measure_flood(count: int = 500_000, *, rounds: int) -> Figures:
    """Start a worker on a backlog that ends with the one job of a small tenant."""
    waits, longest = [], []
    for _ in range(rounds):
        with run_redis() as server:
            fill(server, count, "whale")
            fill(server, 1, "minnow", task="logged_job")
            server.client.slowlog_reset()
            with run_worker(server, 4, **RECOMMENDED):
                ready_at = time.time()
                started_at = wait_until(
                    lambda: server.client.hget(STARTS_KEY, "0"), "the job runs", 300, 0.1
                )
            waits.append(float(started_at) - ready_at)
            longest.append(get_longest_call_ms(server))
    return {
        "Wait from the worker's start, s": median(waits),
        "Longest call to Redis, ms": median(longest),
    }


def measure_job(tenants: int, backlog: int = 200_000, count: int = 15_000) -> tuple[float, float]:
    """Return the Redis CPU microseconds for classifying a job of a backlog by tenant, and for running it."""
    with run_redis() as server, closing(open_store(Connection(server.url))) as store:
        fill(server, backlog, *(f"tenant-{number:06}" for number in range(tenants)))
        store.set_queue_options("jobs", FAIR)
        before = get_redis_cpu_time(server)
        while store.classify("benchmark", QueueSpec("jobs")):
            pass
        classifying = (get_redis_cpu_time(server) - before) / backlog

        def count_left() -> int:
            return store.count_backlog("jobs", [0]).queued

        def run_until(left: int) -> tuple[int, float]:
            wait_until(lambda: count_left() <= left, "the jobs run", 300, 0.1)
            return count_left(), get_redis_cpu_time(server)

        with run_worker(server, 4, **RECOMMENDED):
            first, before = run_until(backlog - 1000)
            last, after = run_until(first - count)
    return classifying * 1e6, (after - before) / (first - last) * 1e6


def measure_tenants(*, rounds: int) -> Figures:
    """Compare backlogs of the same size that belong to few tenants and to many."""
    sizes = (10, 1000, 100_000)
    samples = [[measure_job(size) for size in sizes] for _ in range(rounds)]
    figures, totals = {}, []
    for size, costs in zip(sizes, zip(*samples, strict=True), strict=True):
        totals.append(median(map(sum, costs)))
        figures[f"Redis CPU a job with {size:,} tenants, µs"] = totals[-1]
        figures[f"Of that for classifying among {size:,} tenants, µs"] = median(
            each[0] for each in costs
        )
    return {
        **figures,
        "The highest of the three totals, % of the lowest": 100 * max(totals) / min(totals),
    }


def measure_large_job(pool: str, size: int = 2_000_000, count: int = 100) -> float:
    """Return the Redis CPU milliseconds for running one of a backlog of large jobs."""
    with (
        run_redis() as server,
        Celery(broker=server.url, set_as_current=False) as app,
        run_worker(server, 4, "-Q", "other", pool=pool, **RECOMMENDED),
    ):
        headers = {"fair_key": "acme"}
        for number in range(count):
            app.send_task("logged_job", (number, 0, "x" * size), queue="jobs", headers=headers)
        before = get_redis_cpu_time(server)
        app.control.add_consumer("jobs", reply=True, limit=1, timeout=30)
        wait_until(lambda: server.client.hlen(STARTS_KEY) == count, "the jobs run", 300, 0.1)
        return (get_redis_cpu_time(server) - before) / count * 1000


def measure_large() -> Figures:
    """Compare a script, which copies a message, with the plain commands of a stock worker."""
    return {
        "Redis CPU a job, ms": measure_large_job("strategies"),
        "The same with a stock worker, ms": measure_large_job("prefork"),
    }


def measure_busiest(url: str, servers: Sequence[RedisServer]) -> tuple[float, float]:
    """Run three workers. Return the CPU microseconds per job of the busiest server, with a backlog and without."""
    is_cluster = len(servers) > 1
    options = (
        {"broker_transport_options": {"partitions": {"jobs": PARTITIONS}}} if is_cluster else {}
    )

    def count_done() -> int:
        counters = [get_usage(each, "jobs", 0, 1)[0] for each in partitions.get_mapped("jobs")]
        return sum(task.succeeded for each in counters for task in each.tasks.values())

    def measure(count: int, publish: Callable[[], object]) -> float:
        expected, before = count_done() + count, list(map(get_redis_cpu_time, servers))
        publish()
        wait_until(lambda: count_done() == expected, "all jobs have run", 120, 0.25)
        used = (get_redis_cpu_time(each) - old for each, old in zip(servers, before, strict=True))
        return max(used) / count * 1e6

    with ExitStack() as stack, Celery(broker=url, config_source=options) as app:
        partitions = stack.enter_context(closing(open_partitions(app.connection_for_read())))
        for name in PARTITIONS:
            flags = ("--partition", name) if is_cluster else ()
            stack.enter_context(run_worker(servers[0], 2, *flags, broker_url=url, **options))
        wait_until(lambda: len(app.control.ping()) == 3, "the workers are ready", 60)
        signature = app.signature("job", queue="jobs")

        def trickle() -> None:
            for _ in range(1500):
                signature.delay()
                time.sleep(0.004)

        def build_backlog() -> None:
            app.control.cancel_consumer("jobs", reply=True, limit=3, timeout=30)
            publish_batch([signature] * 15_000)
            app.control.add_consumer("jobs", reply=True, limit=3, timeout=30)

        measure(100, lambda: publish_batch([signature] * 100))
        return measure(15_000, build_backlog), measure(1500, trickle)


def measure_partitions(*, rounds: int) -> Figures:
    """Compare a queue on one server with the same queue spread over three shards. Neither has replicas."""
    samples = []
    for _ in range(rounds):
        with run_redis() as server:
            single = measure_busiest(server.url, [server])
            with closing(RedisCluster(server.folder, replicas=False)) as cluster:
                spread = measure_busiest(cluster.url, cluster.nodes)
        samples.append((*single, *spread, 100 * spread[0] / single[0], 100 * spread[1] / single[1]))
    kinds = (
        "Redis CPU a job without shards, {}, µs",
        "The same on the busiest shard, {}, µs",
        "The busiest shard, {}, % of the CPU without shards",
    )
    names = [kind.format(load) for kind in kinds for load in ("in a backlog", "with idle workers")]
    return dict(zip(names, map(median, zip(*samples, strict=True)), strict=True))


MEASUREMENTS: dict[str, Callable[..., Figures]] = {
    "queues": measure_queues,
    "probe": measure_probe,
    "recovery": measure_recovery,
    "flood": measure_flood,
    "tenants": measure_tenants,
    "large": measure_large,
    "partitions": measure_partitions,
    "upkeep": measure_upkeep,  # Last, because it leaves thousands of files open.
}


NAMES = tuple(MEASUREMENTS)
#: What the table in docs/performance.md calls each measurement.
SITUATIONS = {
    "queues": "An idle worker with 300 queues",
    "probe": "One health probe",
    "recovery": "Requeuing the jobs of a dead worker",
    "flood": "One job behind another tenant's 500,000",
    "tenants": "A backlog of 200,000 jobs",
    "large": "A backlog of 2 MB jobs",
    "partitions": "A queue that is spread over three shards",
    "upkeep": "The heartbeats of 1,000 busy workers",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of this benchmark."""
    parser.add_argument("--rounds", type=int, default=1, help="of flood, tenants and partitions")


def run(args: argparse.Namespace) -> None:
    """Run the selected measurements, and print their figures."""
    rows = []
    for name in args.names or NAMES:
        options = {"rounds": args.rounds} if name in ("flood", "tenants", "partitions") else {}
        situation = f"**{SITUATIONS[name]}**"
        for label, value in MEASUREMENTS[name](**options).items():
            print(f"{name:11} {label:66} {value:8.1f}", flush=True)
            rows.append((situation, label, f"{value:,.1f}"))
            situation = ""
    if args.write:
        write_sections({"scale": format_table(("Situation", "Figure", "Result"), rows)})
