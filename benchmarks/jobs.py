"""The project that the benchmarks run, for Celery, Huey and Dramatiq: tasks that do nothing, or sleep."""

from __future__ import annotations

import json
import os
import time

import redis

URL = os.environ["BENCHMARK_REDIS"]
#: The Redis list to which sampled jobs append their completion time, as a Unix timestamp.
TIMES_KEY = "benchmark:times"
#: The Redis hash with the start time of each job of a replayed log, by its number.
STARTS_KEY = "benchmark:starts"
#: The Redis list to which long jobs append each of their runs and steps.
STEPS_KEY = "benchmark:steps"

#: Production settings store each job's result, and acknowledge a job after it has run.
PRODUCTION = "BENCHMARK_PRODUCTION" in os.environ
LIBRARY = os.environ.get("BENCHMARK_LIBRARY", "celery")


def job(seconds: float = 0, mark: bool = False) -> int:
    """Sleep for *seconds*. With *mark*, record the completion time."""
    if seconds:
        time.sleep(seconds)
    if mark:
        redis.Redis.from_url(URL).rpush(TIMES_KEY, time.time())
    return 1


if LIBRARY == "huey":
    from huey import RedisHuey

    app = RedisHuey("jobs", url=URL, results=PRODUCTION)
    send = app.task()(job)
elif LIBRARY == "dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=URL)
    if PRODUCTION:
        broker.add_middleware(Results(backend=RedisBackend(url=URL), store_results=True))
    dramatiq.set_broker(broker)
    send = dramatiq.actor(job, queue_name="jobs").send
else:
    from celery import Celery, signals

    app = Celery("jobs", broker=URL)
    app.conf.task_default_queue = "jobs"
    if PRODUCTION:
        app.conf.update(result_backend=URL, task_acks_late=True, worker_send_task_events=True)
    else:
        app.conf.task_ignore_result = True
    app.conf.update(json.loads(os.environ.get("BENCHMARK_SETTINGS", "{}")))
    send = app.task(name="job")(job).delay
    client = redis.Redis.from_url(URL)

    @app.task(name="logged_job")
    def logged_job(number: int, seconds: float) -> None:
        """Record the start of a job of a replayed log, and sleep."""
        client.hset(STARTS_KEY, str(number), str(time.time()))
        time.sleep(seconds)

    if "BENCHMARK_SETTINGS" in os.environ:  # A stock worker must not load the package.
        from celery_strategies import checkpoint, last_checkpoint

        @app.task(name="sliced_job", resumable=True, time_slice=0)
        def sliced_job(number: int, seconds: float) -> None:
            """Do what ``logged_job`` does, with a checkpoint every 0.1 s."""
            if not (slept := last_checkpoint(0)):
                client.hset(STARTS_KEY, str(number), str(time.time()))
            began = time.monotonic() - slept
            while (remaining := began + seconds - time.monotonic()) > 0.1:
                time.sleep(0.1)
                checkpoint(time.monotonic() - began)
            time.sleep(max(0, remaining))

        @app.task(name="long_job", resumable=True, time_slice=1, acks_late=True)
        def long_job(number: int, steps: int, seconds: float) -> None:
            """Record each run, and each step of some *seconds*."""
            client.rpush(STEPS_KEY, f"{number}:run")
            for step in range(last_checkpoint(0), steps):
                client.rpush(STEPS_KEY, f"{number}:{step}")
                time.sleep(seconds)
                checkpoint(step + 1, (step + 1) / steps)

        @app.task(name="tight_loop", resumable=True)
        def tight_loop(count: int) -> None:
            """Record how long *count* checkpoints take, and how many of them have reached Redis."""
            began = time.monotonic()
            for step in range(count):
                checkpoint(step, step / count)
            seconds = time.monotonic() - began
            [key] = client.keys("strategies:worker:*")
            [record] = (value for field, value in client.hgetall(key).items() if field.isdigit())
            client.rpush(TIMES_KEY, seconds, json.loads(record)["checkpoint"])

    if "BENCHMARK_MARK_READY" in os.environ:
        signals.worker_ready.connect(lambda **_: job(mark=True), weak=False)
