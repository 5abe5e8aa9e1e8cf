"""The same async job for Celery, arq, SAQ and taskiq. BENCHMARK_TOOL selects the library."""

from __future__ import annotations

import asyncio
import os
import time
from typing import Any

import redis.asyncio

URL = os.environ["BENCHMARK_REDIS"]
TOOL = os.environ["BENCHMARK_TOOL"]
SLOTS = int(os.environ["BENCHMARK_SLOTS"])
#: The Redis list to which sampled jobs append their completion time, as a Unix timestamp.
TIMES_KEY, SAMPLES = "benchmark:times", 20


async def run(seconds: float, mark: bool) -> None:
    """Sleep for *seconds*. With *mark*, record the completion time."""
    if seconds:
        await asyncio.sleep(seconds)
    if mark:
        async with redis.asyncio.from_url(URL) as client:
            await client.rpush(TIMES_KEY, time.time())


if TOOL == "strategies":
    from celery import Celery

    from celery_strategies import publish as publish_all

    app = Celery("peers", broker=URL)
    app.conf.update(task_ignore_result=True, strategies_pool="asyncio")
    task = app.task(run)

    async def send(jobs: list[tuple[float, bool]]) -> None:
        await publish_all(*[task.s(*job) for job in jobs])

elif TOOL == "arq":
    from arq.connections import RedisSettings, create_pool

    async def job(_: Any, seconds: float, mark: bool) -> None:
        await run(seconds, mark)

    class Worker:
        """The worker settings for the ``arq`` command."""

        functions = (job,)
        max_jobs = SLOTS
        redis_settings = RedisSettings.from_dsn(URL)
        keep_result = 0

    async def send(jobs: list[tuple[float, bool]]) -> None:
        pool = await create_pool(Worker.redis_settings)
        for item in jobs:
            await pool.enqueue_job("job", *item)

elif TOOL == "saq":
    from saq import Queue

    queue = Queue.from_url(URL)

    async def job(_: Any, *, seconds: float, mark: bool) -> None:
        await run(seconds, mark)

    settings = {"queue": queue, "functions": [job], "concurrency": SLOTS}

    async def send(jobs: list[tuple[float, bool]]) -> None:
        await queue.connect()
        for seconds, mark in jobs:
            await queue.enqueue("job", seconds=seconds, mark=mark, ttl=-1)

elif TOOL == "taskiq":
    from taskiq_redis import ListQueueBroker

    broker = ListQueueBroker(URL)
    task = broker.task(run)

    async def send(jobs: list[tuple[float, bool]]) -> None:
        await broker.startup()
        for item in jobs:
            await task.kiq(*item)


async def publish(count: int, seconds: float) -> None:
    """Publish *count* jobs, of which ``SAMPLES`` record their completion time."""
    await send([(seconds, number % (count // SAMPLES) == 0) for number in range(count)])
