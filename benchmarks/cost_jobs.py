"""The jobs that ``cost.py`` runs, and their producer. BENCHMARK_LIBRARY selects the library.

The job records its start in a file, so that the benchmark itself costs Redis nothing.
"""

from __future__ import annotations

import asyncio
import fcntl
import gc
import json
import os
import sys
import threading
import time
from functools import partial
from importlib import import_module
from random import Random
from typing import Any

URL, LIBRARY = os.environ["BENCHMARK_REDIS"], os.environ["BENCHMARK_LIBRARY"]
LOG = os.open(os.environ["BENCHMARK_LOG"], os.O_WRONLY | os.O_APPEND)
TENANTS = 10
#: An app's tasks. All have the same function, and the producer picks one at random for each job.
TASKS = [
    f"storefront.{area}.background_tasks.{verb}_{area}_records"
    for area in ("accounts", "billing", "catalogue", "orders", "shipping", "webhooks")
    for verb in (
        *("archive", "export", "import", "index", "notify_about"),
        *("reconcile", "refresh", "send", "synchronize", "validate"),
    )
]
JOB_SECONDS = float(os.environ["BENCHMARK_JOB_MS"]) / 1000


def job(number: int, tenant: str, sent: float) -> None:
    """Record the start. The benchmark builds a backlog by locking the log, which stops every slot here."""
    fcntl.flock(LOG, fcntl.LOCK_SH)
    os.write(LOG, f"{number} {threading.get_native_id()} {sent} {time.monotonic()}\n".encode())
    fcntl.flock(LOG, fcntl.LOCK_UN)
    if JOB_SECONDS:
        time.sleep(JOB_SECONDS)


if LIBRARY == "huey":
    from huey import RedisHuey

    app = RedisHuey("jobs", url=URL, results=False)
    senders = [app.task(name=name)(job) for name in TASKS]
elif LIBRARY == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=URL))
    senders = [dramatiq.actor(job, actor_name=name).send for name in TASKS]
elif LIBRARY == "potatoq":
    from potatoq import Potatoq

    app = Potatoq("jobs", broker=URL)
    # By default it replaces its processes, whose CPU time the benchmark would then miss.
    app.conf.update(task_ignore_result=True, worker_max_tasks_per_child=10**9)
    senders = [app.task(name=name)(job).delay for name in TASKS]
elif LIBRARY == "bullmq":
    import bullmq

    queue = bullmq.Queue("jobs", {"connection": URL})

    async def send(name: str, *args: Any) -> None:
        """Publish a job. By default, BullMQ would keep it after its end."""
        await queue.add(name, args, {"removeOnComplete": True})

    senders = [partial(send, name) for name in TASKS]

else:
    from celery import Celery

    app = Celery("jobs", broker=URL)
    app.conf.update(json.loads(os.environ["BENCHMARK_SETTINGS"]))
    if LIBRARY != "celery":
        import celery_strategies

        assert celery_strategies.__file__.startswith(os.environ["PYTHONPATH"]), "wrong commit"
    has_defaults_of_setup = LIBRARY in ("recommended", "history", "ranked", "excluded")
    if has_defaults_of_setup or LIBRARY == "fair":
        app.conf.strategies_fair_share = lambda job: job.argument("tenant")
    if LIBRARY == "history":
        # Few enough that each job soon pushes out another.
        app.conf.strategies_history = 100
    if has_defaults_of_setup:
        # An earlier commit may lack the strategy.
        strategies = import_module("celery_strategies.strategies").STRATEGIES
        app.conf.strategies_strategy = "least_busy" if "least_busy" in strategies else "round_robin"
        app.conf.strategies_fair_share_by = "time"
    queues = list(app.conf.task_queues or ())
    if LIBRARY == "ranked":
        app.conf.strategies_ranks = dict.fromkeys(queues[:1], 1)
    if LIBRARY == "excluded":
        app.conf.strategies_fair_share_exclude = queues
    if queues:
        app.conf.task_routes = [lambda name, args, *_, **__: queues[args[0] // 3 % len(queues)]]
    senders = [app.task(name=name)(job).delay for name in TASKS]


def run_producer() -> None:
    """Run ``produce``, which is a coroutine for the sake of BullMQ."""
    asyncio.run(produce())


async def produce() -> None:
    """Publish the jobs of each input line, and print the seconds of CPU that the calls took.

    A line has the number of the first job, and for each job the seconds from now at which to publish it.
    """
    random = Random(0)
    for line in sys.stdin:
        first, offsets = json.loads(line)
        began, cpu = time.monotonic(), 0.0
        for number, offset in enumerate(offsets, first):
            if (pause := began + offset - time.monotonic()) > 0:
                time.sleep(pause)
            send = random.choice(senders)
            before = time.process_time()
            result = send(number, f"tenant {number % TENANTS}", time.monotonic())
            if LIBRARY == "bullmq":
                await result
            cpu += time.process_time() - before
        print(cpu, flush=True)


def run_bullmq_worker(slots: int) -> None:
    """Run a worker, for which BullMQ has no command."""

    async def process(message: Any, _token: str) -> None:
        job(*message.data)

    async def work() -> None:
        # With redis-py's default of 5 s, an idle worker's blocking read times out, and it pauses for 15 s.
        options = {"connection": f"{URL}?socket_timeout=60", "concurrency": slots, "autorun": False}
        await bullmq.Worker("jobs", process, options).run()

    asyncio.run(work())


def fork_celery_workers(count: int, arguments: list[str]) -> None:
    """Run workers that share their imports, so that a large fleet fits on a small machine."""
    for name in ("celery.apps.worker", "celery.worker.consumer", "kombu.transport.redis"):
        import_module(name)
    command = import_module("celery.bin.celery").celery
    gc.freeze()
    for number in range(count):
        if not os.fork():
            command([*arguments, "-n", f"{number}@cost"])
    os.wait()
