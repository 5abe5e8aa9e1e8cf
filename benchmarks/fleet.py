"""The workers of one system with their own Redis and producer, and what a round of jobs costs them."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import accumulate
from pathlib import Path
from random import Random
from statistics import median, quantiles
from typing import Any, NamedTuple

import psutil

from benchmarks.workers import get_data_bytes, run_redis
from tests.support.processes import ProcessTree, count_wakeups, get_cpu_time
from tests.support.proxy import Proxy
from tests.support.waiting import wait_until

HERE = Path(__file__).resolve().parent
SCRIPT_COMMANDS = ("eval", "evalsha", "fcall", "eval_ro", "evalsha_ro", "fcall_ro")
#: How long a round goes on after the start of its last job, so that it includes the last acks.
SETTLE_SECONDS = 0.1
#: How long after its last job a worker may still make calls that are a cost of the jobs.
AFTERMATH_SECONDS = 15
TIMEOUT_SECONDS = 120

Figures = dict[str, float]


class Scenario(NamedTuple):
    """A fleet and its load."""

    workers: int
    slots: int
    systems: tuple[str, ...]
    #: The jobs of one round.
    jobs: int
    rounds: int = 7
    #: Jobs a second, at random times. Without a rate, the jobs are a backlog.
    rate: float | None = None
    #: Store results, send task events, ack late and log at INFO.
    production: bool = False
    #: Added to each round trip to Redis.
    delay_ms: float = 0
    pool: str = "prefork"
    queues: int = 1
    #: For how long each job sleeps.
    job_ms: float = 0

    @property
    def is_large(self) -> bool:
        """Whether the workers are forked from one process. Their memory is then not that of a real fleet."""
        return self.workers > 10


class Start(NamedTuple):
    """A line of the jobs' log. The times are those of ``time.monotonic``."""

    number: float
    thread: float
    sent: float
    started: float


def build_commands(system: str, scenario: Scenario) -> list[tuple[str, ...]]:
    """Return the arguments of Python that start the workers."""
    slots, has_threads = str(scenario.slots), scenario.pool == "threads"
    if system == "huey":
        kind = "thread" if has_threads else "process"
        command = ("-m", "huey.bin.huey_consumer", "cost_jobs.app", "-q", "-k", kind, "-w", slots)
    elif system == "dramatiq":
        processes, threads = ("1", slots) if has_threads else (slots, "1")
        command = ("-m", "dramatiq", "cost_jobs", "-p", processes, "-t", threads)
    elif system == "potatoq":
        sizes = ("-c", "1", "--threads", slots) if has_threads else ("-c", slots)
        command = ("-m", "potatoq", "-A", "cost_jobs", "worker", "-l", "WARNING", *sizes)
    elif system == "bullmq":
        command = ("-c", f"import cost_jobs; cost_jobs.run_bullmq_worker({slots})")
    else:
        arguments = [
            *("-A", "cost_jobs", "worker", "-c", slots),
            *("-P", scenario.pool if system == "celery" else "strategies"),
            *("-l", "INFO" if scenario.production else "WARNING"),
            *("--without-mingle", "--without-gossip", "--without-heartbeat"),
        ]
        if scenario.is_large:
            call = f"fork_celery_workers({scenario.workers}, {arguments})"
            return [("-c", f"import cost_jobs; cost_jobs.{call}")]
        return [("-m", "celery", *arguments, "-n", f"{n}@cost") for n in range(scenario.workers)]
    return [command] * scenario.workers


def build_settings(system: str, scenario: Scenario, url: str) -> dict[str, Any]:
    """Return the settings of a Celery app."""
    settings: dict[str, Any] = {"task_ignore_result": not scenario.production}
    if scenario.production:
        settings.update(result_backend=url, task_acks_late=True, worker_send_task_events=True)
    if scenario.queues > 1:
        names = [f"queue{number}" for number in range(scenario.queues)]
        settings["task_queues"] = {name: {"exchange": name, "routing_key": name} for name in names}
    if system != "celery" and scenario.pool != "prefork":
        settings["strategies_pool"] = scenario.pool
    return settings


class Fleet:
    """Processes that run until *stack* closes, and import ``celery_strategies`` from the directory *source*."""

    def __init__(self, stack: ExitStack, system: str, scenario: Scenario, source: Path) -> None:
        self.system, self.scenario = system, scenario
        self._server = stack.enter_context(run_redis())
        folder, url = self._server.folder, self._server.url
        if scenario.delay_ms:
            proxy = stack.enter_context(closing(Proxy(lambda: self._server.port)))
            url, proxy.latency = proxy.url, scenario.delay_ms / 2000
            proxy.set_mode("slow")
        self._output = folder / "output.log"
        self._log = stack.enter_context((folder / "jobs.log").open("w+"))
        self._tail = stack.enter_context((folder / "jobs.log").open("rb"))
        self._published = self._started = 0
        self._pids: list[int] = []
        env = {
            **os.environ,
            "PYTHONPATH": str(source),
            "BENCHMARK_JOB_MS": str(scenario.job_ms),
            "BENCHMARK_LIBRARY": system,
            "BENCHMARK_LOG": self._log.name,
            "BENCHMARK_REDIS": url,
            "BENCHMARK_SETTINGS": json.dumps(build_settings(system, scenario, url)),
        }

        def start(arguments: Sequence[str], **streams: Any) -> ProcessTree:
            tree = ProcessTree(
                [sys.executable, *arguments], self._output, env, cwd=HERE, text=True, **streams
            )
            return stack.enter_context(closing(tree))

        self._workers = [start(each) for each in build_commands(system, scenario)]
        if system == "stock-producer":
            env["BENCHMARK_LIBRARY"] = "celery"
        program = "import cost_jobs; cost_jobs.run_producer()"
        self._producer = start(
            ("-c", program), stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ).process

    def warm_up(self) -> None:
        """Run jobs until every slot has had one, so that no round pays for imports or connections."""
        slots = self.scenario.workers * self.scenario.slots
        threads = self.scenario.workers if self.system == "bullmq" else slots

        def has_used_every_slot() -> bool:
            with self._hold_slots():
                self._publish([0] * 5 * slots)
                time.sleep(0.2)
            self._wait_for_jobs()
            return len({each.thread for each in self.read_starts()}) >= threads

        with self._show_output_on_failure():
            wait_until(
                has_used_every_slot, f"every slot of {self.system} has run a job", TIMEOUT_SECONDS
            )
        self._pids = [pid for worker in self._workers for pid in worker.find_pids()]

    def measure(self, seed: int) -> Figures:
        """Run one round. A *seed* gives every system the same times of arrival."""
        count, rate = self.scenario.jobs, self.scenario.rate
        with self._show_output_on_failure():
            fetches, before = self._count_fetches(), self.read_counters()
            figures = self._run_trickle(count, rate, seed) if rate else self._run_backlog(count)
            time.sleep(SETTLE_SECONDS)
            after = self.read_counters()
        figures |= {name: (after[name] - before[name]) / count for name in before}
        figures["fetches"] = (self._count_fetches() - fetches) / count
        figures["connections"] = len(self._server.client.client_list()) - 1
        if not self.scenario.is_large:
            # The proportional set size, in which a shared page counts in part.
            size = sum(psutil.Process(pid).memory_full_info().pss for pid in self._pids)
            figures["worker_mb"] = size / 2**20 / self.scenario.workers
        return figures

    @contextmanager
    def run_long_jobs(self) -> Iterator[None]:
        """Keep every slot busy during the block."""
        with self._hold_slots():
            self._publish([0] * self.scenario.workers * self.scenario.slots)
            yield

    def run_steady_jobs(self, seconds: float) -> None:
        """Publish jobs at the scenario's rate for some time, and check that each has run."""
        rate = self.scenario.rate
        self._publish([number / rate for number in range(round(seconds * rate) + 1)])
        self._wait_for_jobs()
        self.read_starts()

    def read_starts(self) -> list[Start]:
        """Return the starts of all jobs so far in their order, after checking that each job has run exactly once."""
        self._log.seek(0)
        starts = [Start(*map(float, line.split())) for line in self._log]
        if sorted(each.number for each in starts) != list(range(self._published)):
            raise AssertionError(f"{self.system} has lost a job, or has run one twice")
        return sorted(starts, key=lambda each: each.started)

    def read_counters(self) -> Figures:
        """Return running totals. The difference between two readings is the cost of the time between them."""
        stats: Any = self._server.client.info("commandstats")
        traffic: Any = self._server.client.info("stats")
        scripts = [stats[key] for name in SCRIPT_COMMANDS if (key := f"cmdstat_{name}") in stats]
        return {
            "seconds": time.monotonic(),
            "redis_us": get_cpu_time(self._server.process.pid) * 1e6,
            "commands": sum(each["calls"] for each in stats.values()),
            "wire_bytes": traffic["total_net_input_bytes"] + traffic["total_net_output_bytes"],
            "script_calls": sum(each["calls"] for each in scripts),
            "script_us": sum(each["usec"] for each in scripts),
            "worker_us": get_cpu_time(*self._pids) * 1e6,
            "wakeups": count_wakeups(*self._pids),
        }

    def _count_fetches(self) -> int:
        """Return how often the slots of this package's workers have fetched."""
        client: Any = self._server.client
        return sum(
            int(value)
            for worker_id in client.zrange("strategies:workers", 0, -1)
            for field, value in client.hgetall(f"strategies:worker:{worker_id}").items()
            if field.endswith(":call_number")
        )

    def _run_trickle(self, count: int, rate: float, seed: int) -> Figures:
        random = Random(seed)
        offsets = list(accumulate(random.expovariate(rate) for _ in range(count)))
        # Rounds of equal length have the same idle time for each job.
        cpu = self._publish([offset * count / rate / offsets[-1] for offset in offsets])
        self._wait_for_jobs()
        waits = [(each.started - each.sent) * 1000 for each in self.read_starts()[-count:]]
        return {
            "producer_us": cpu / count * 1e6,
            "p50_ms": median(waits),
            "p95_ms": quantiles(waits, n=20, method="inclusive")[-1],
        }

    def _run_backlog(self, count: int) -> Figures:
        redis = self._server.process.pid
        empty, began = get_data_bytes(self._server), get_cpu_time(redis)
        with self._hold_slots():
            cpu = self._publish([0] * count)
            full, published = get_data_bytes(self._server), get_cpu_time(redis)
        figures = {"publish_us": (published - began) / count * 1e6}
        self._wait_for_jobs()
        # The first jobs were prefetched, and the last ones leave slots idle.
        middle = self.read_starts()[-count:][count // 10 : -count // 10]
        speed = (len(middle) - 1) / (middle[-1].started - middle[0].started)
        return figures | {
            "producer_us": cpu / count * 1e6,
            "queued_bytes": (full - empty) / count,
            "jobs_per_second": speed,
            "redis_percent": (get_cpu_time(redis) - published) / count * speed * 100,
        }

    def _publish(self, offsets: Sequence[float]) -> float:
        """Publish a job at each of some seconds from now, and return the producer's seconds of CPU."""
        print(json.dumps([self._published, offsets]), file=self._producer.stdin, flush=True)
        self._published += len(offsets)
        return float(self._producer.stdout.readline())

    def _have_jobs_started(self) -> bool:
        assert all(worker.process.poll() is None for worker in self._workers), "a worker has exited"
        self._started += self._tail.read().count(b"\n")
        return self._started >= self._published

    def _wait_for_jobs(self) -> None:
        wait_until(
            self._have_jobs_started, f"{self.system} has started all jobs", TIMEOUT_SECONDS, 0.05
        )

    @contextmanager
    def _hold_slots(self) -> Iterator[None]:
        """Keep each job from ending during the block."""
        fcntl.flock(self._log, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(self._log, fcntl.LOCK_UN)

    @contextmanager
    def _show_output_on_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception:
            print(self._output.read_text()[-3000:], file=sys.stderr)
            raise


def measure_idle_rates(fleets: Mapping[str, Fleet], duration: float) -> dict[str, Figures]:
    """Return by how much the counters of each fleet grow in a second, once its warm-up has died down."""
    time.sleep(AFTERMATH_SECONDS)
    before = {name: fleet.read_counters() for name, fleet in fleets.items()}
    time.sleep(duration)
    rates = {}
    for name, fleet in fleets.items():
        old, new = before[name], fleet.read_counters()
        seconds = new["seconds"] - old["seconds"]
        rates[name] = {counter: (new[counter] - old[counter]) / seconds for counter in old}
    return rates
