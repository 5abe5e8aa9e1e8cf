"""The project that the benchmarks run, for Celery and for Huey: one task that does nothing, or sleeps."""

from __future__ import annotations

import json
import os
import time

import redis

URL = os.environ["BENCHMARK_REDIS"]
#: The Redis list to which sampled jobs append their completion time, as a Unix timestamp.
TIMES_KEY = "benchmark:times"


def job(seconds: float = 0, mark: bool = False) -> None:
    """Sleep for *seconds*. With *mark*, record the completion time."""
    if seconds:
        time.sleep(seconds)
    if mark:
        redis.Redis.from_url(URL).rpush(TIMES_KEY, time.time())


if "BENCHMARK_HUEY" in os.environ:
    from huey import RedisHuey

    app = RedisHuey("jobs", url=URL, results=False)
    task = app.task()(job)
else:
    from celery import Celery

    app = Celery("jobs", broker=URL)
    app.conf.task_ignore_result = True
    app.conf.task_default_queue = "jobs"
    app.conf.update(json.loads(os.environ.get("BENCHMARK_SETTINGS", "{}")))
    task = app.task(name="job")(job)
